//! Gives the handles of an embedded cluster the timeouts of [`testkit::patient`], and waits for
//! its schedulers.

use client::{Client, MemberInfo};
use testkit::{eventually, patient};
use tinykv::{Cluster, Faults};

pub(crate) trait Patient {
    /// Like [`Cluster::client`], for a plaintext cluster.
    async fn patient_client(&self) -> Client;

    /// Like [`Cluster::faults`].
    fn patient_faults(&self) -> Faults;
}

impl Patient for Cluster {
    async fn patient_client(&self) -> Client {
        patient::connect(self.endpoints()).await
    }

    fn patient_faults(&self) -> Faults {
        // One call can wait for several elections and snapshots in a row.
        self.faults().with_timeout(2 * patient::TIMEOUT)
    }
}

/// Waits until no scheduler member is a learner.
pub(crate) async fn wait_for_promotions(client: &Client) {
    let members = async || client.members().await.unwrap();
    let all_vote = |members: &Vec<MemberInfo>| members.iter().all(|member| !member.is_learner);
    eventually("all members are promoted", members, all_vote).await;
}

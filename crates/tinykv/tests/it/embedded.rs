//! Gives the handles of an embedded cluster the timeouts of [`testkit::patient`].

use client::Client;
use testkit::patient;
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

//! Tests of failover, against members with scripted responses.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use super::*;

const PATH: &str = "/pd/api/v1/store/1";

const OK: &str = "HTTP/1.1 200 OK\r\n\r\n{\"id\":7}";
const STARTING: &str = "HTTP/1.1 503 x\r\n\r\n- server is starting\nnot ready\n";
const NO_LEADER: &str = "HTTP/1.1 503 x\r\ntinykv-not-applied: true\r\n\r\n\"no leader\"";
const FORWARDING_FAILED: &str = "HTTP/1.1 503 x\r\n\r\n\"forwarding failed\"";
const DEPOSED: &str = "HTTP/1.1 500 x\r\n\r\n\"not leader\"";
/// The member closes the connection without a response.
const CLOSE: &str = "";
/// The member keeps the connection open, and never responds.
const HANG: &str = "hang";

struct Member {
    address: String,
    /// The number of requests other than probes.
    requests: Arc<AtomicUsize>,
}

impl Member {
    /// Starts a member that responds to probes with `probes` in order, and then repeats the last
    /// one. All other requests get `response`.
    async fn start(probes: &[&'static str], response: &'static str) -> Member {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let member = Member { address, requests: Arc::default() };
        tokio::spawn(serve(listener, probes.to_vec(), response, Arc::clone(&member.requests)));
        member
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

async fn serve(
    listener: TcpListener,
    mut probes: Vec<&'static str>,
    response: &'static str,
    requests: Arc<AtomicUsize>,
) {
    let mut hung = Vec::new();
    'accept: loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            // The client abandons its other probes once it has found a member.
            let Ok(byte) = stream.read_u8().await else { continue 'accept };
            head.push(byte.into());
        }

        let response = if !head.contains(PROBE_PATH) {
            requests.fetch_add(1, Ordering::SeqCst);
            response
        } else if probes.len() > 1 {
            probes.remove(0)
        } else {
            probes[0]
        };
        if response == HANG {
            hung.push(stream);
        } else {
            let _ = stream.write_all(response.as_bytes()).await;
        }
    }
}

fn admin(members: &[&Member]) -> AdminClient {
    let endpoints: Vec<String> = members.iter().map(|member| member.address.clone()).collect();
    AdminClient::new(&endpoints, Security::default(), Duration::from_secs(120))
}

/// Sends a request to two members that both pass the probe, and then send `response`. Returns the
/// error and the number of members that received the request.
async fn fail_after_probe(method: Method, response: &'static str) -> (AdminError, usize) {
    let first = Member::start(&[OK], response).await;
    let second = Member::start(&[OK], response).await;
    let error = admin(&[&first, &second]).request(method, PATH).await.unwrap_err();
    (error, first.requests() + second.requests())
}

#[tokio::test]
async fn change_avoids_a_member_that_cannot_serve() {
    for response in [STARTING, NO_LEADER, FORWARDING_FAILED, DEPOSED, CLOSE, HANG, "nonsense"] {
        let faulty = Member::start(&[response], response).await;
        let healthy = Member::start(&[OK], OK).await;
        admin(&[&faulty, &healthy]).request(Method::Delete, PATH).await.unwrap();
        assert_eq!((faulty.requests(), healthy.requests()), (0, 1), "{response}");
    }
}

#[tokio::test]
async fn request_waits_for_an_election() {
    let follower = Member::start(&[HANG, FORWARDING_FAILED, NO_LEADER, OK], OK).await;
    admin(&[&follower]).request(Method::Delete, PATH).await.unwrap();
    assert_eq!(follower.requests(), 1);
}

#[tokio::test]
async fn change_that_may_be_applied_is_not_repeated() {
    for response in [FORWARDING_FAILED, DEPOSED, CLOSE] {
        let (error, requests) = fail_after_probe(Method::Delete, response).await;
        assert_eq!((Error::from(error).code(), requests), (Code::Undetermined, 1), "{response}");
    }
}

#[tokio::test]
async fn reads_and_unapplied_changes_are_repeated() {
    for (method, response) in
        [(Method::Get, FORWARDING_FAILED), (Method::Get, CLOSE), (Method::Delete, NO_LEADER)]
    {
        let (error, requests) = fail_after_probe(method, response).await;
        assert_eq!((Error::from(error).code(), requests), (Code::SchedulerUnreachable, 2));
    }
}

#[tokio::test]
async fn rejection_is_final_and_keeps_its_code() {
    let response = "HTTP/1.1 409 x\r\n\r\n\"store 1 is needed [TK3009]\"";
    let (error, requests) = fail_after_probe(Method::Delete, response).await;
    assert_eq!(error.to_string(), "store 1 is needed");
    assert_eq!((Error::from(error).code(), requests), (Code::StoreNeeded, 1));

    assert_eq!(parse_error("nothing [here]\n"), (None, "nothing [here]".to_owned()));
}

#[tokio::test]
async fn hung_member_times_out_without_receiving_the_change() {
    let hung = Member::start(&[HANG], HANG).await;
    let admin = AdminClient { timeout: Duration::from_millis(20), ..admin(&[&hung]) };
    let error = admin.request(Method::Delete, PATH).await.unwrap_err();
    assert_eq!(error.to_string(), format!("scheduler unavailable: {} timed out", hung.address));
    assert_eq!(hung.requests(), 0);
}

#[tokio::test]
async fn member_of_another_cluster_receives_no_request() {
    let other = Member::start(&[OK], OK).await;
    let admin = AdminClient { cluster_id: Some(ClusterId(8)), ..admin(&[&other]) };
    let error = admin.request(Method::Delete, PATH).await.unwrap_err();
    assert_eq!((Error::from(error).code(), other.requests()), (Code::ClusterMismatch, 0));
}

#[tokio::test]
async fn only_a_missing_route_is_none() {
    let old = Member::start(&[OK], "HTTP/1.1 404 x\r\n\r\n").await;
    assert_eq!(admin(&[&old]).find::<Vec<u64>>(PATH).await.unwrap(), None);

    for (response, code) in [(OK, Code::Bug), (STARTING, Code::SchedulerUnreachable)] {
        let member = Member::start(&[OK], response).await;
        let error = admin(&[&member]).find::<Vec<u64>>(PATH).await.unwrap_err();
        assert_eq!(Error::from(error).code(), code);
    }
}

//! Tests both sides of a connection with valid and defective certificates.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::{
    io,
    ops::Range,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tempfile::TempDir;
use tls::{
    Files, Kind, Security, Speaks, Stream,
    authority::{self, Purpose, Wanted},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

const DAY: u64 = 24 * 3600;

/// Converts a range of day numbers to a validity period. Day 10 is now.
#[allow(clippy::disallowed_methods, reason = "certificates are validated against the system clock")]
fn days(days: Range<u64>) -> Range<Duration> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    let day = |day: u64| now + Duration::from_secs(day * DAY) - Duration::from_secs(10 * DAY);
    day(days.start)..day(days.end)
}

/// A validity period from yesterday to tomorrow.
const GOOD: Range<u64> = 9..11;

fn authority() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    authority::create(dir.path(), days(GOOD)).unwrap();
    dir
}

fn issue(dir: &Path, name: &str, hosts: &[&str], purpose: Purpose, good: Range<u64>) -> Files {
    let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
    let wanted = Wanted { name: name.to_owned(), hosts, purpose, valid: days(good) };
    let (cert, key) = authority::issue(dir, &wanted).unwrap();
    Files { ca: dir.join("ca.pem"), cert, key }
}

fn node(dir: &Path) -> Files {
    issue(dir, "node", &["127.0.0.1", "localhost"], Purpose::Node, GOOD)
}

fn client(dir: &Path) -> Files {
    issue(dir, "client", &[], Purpose::Client, GOOD)
}

/// Starts a server that responds to each connection with "tls" or "plain". Returns its address.
async fn serve(security: Security) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let security = security.clone();
            tokio::spawn(async move {
                let mut stream = security.accept(stream).await?;
                let answer: &[u8] = if stream.is_tls() { b"tls" } else { b"plain" };
                let mut question = [0; 1];
                stream.read_exact(&mut question).await?;
                stream.write_all(answer).await?;
                stream.shutdown().await
            });
        }
    });
    address
}

/// Sends a request and returns the server's response or the error message.
async fn ask(security: &Security, address: &str) -> Result<String, String> {
    let asked = async {
        let mut stream: Stream = security.connect(address, Speaks::Grpc).await?;
        stream.write_all(b"?").await?;
        stream.flush().await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        io::Result::Ok(answer)
    };
    asked.await.map_err(|error| error.to_string())
}

#[tokio::test]
async fn who_shows_a_certificate_of_the_authority_comes_in_and_others_hear_why_not() {
    let (ours, theirs) = (authority(), authority());
    let (ours, theirs) = (ours.path(), theirs.path());
    let server = serve(Security::open(node(ours)).unwrap()).await;
    let ca = ours.join("ca.pem");
    let from = |files: Files| Security::open(files).unwrap();
    assert_eq!(ask(&from(client(ours)), &server).await, Ok("tls".to_owned()));
    assert_eq!(ask(&from(node(ours)), &server).await, Ok("tls".to_owned()));

    let nobody = from(Files { ca: ca.clone(), ..Files::default() });
    let foreign = from(Files { ca: ca.clone(), ..client(theirs) });
    let expired = from(issue(ours, "expired", &[], Purpose::Client, 1..4));
    let early = from(issue(ours, "early", &[], Purpose::Client, 12..14));
    for (who, why) in [
        (&nobody, "server requires a client certificate, but none was provided"),
        (&foreign, "peer rejected the local certificate: it was issued by an untrusted CA, or an intermediate"),
        (&expired, "peer rejected the local certificate: it has expired (at 2"),
        (&early, "peer rejected the local certificate: it is not valid yet (not before 2"),
        (&from(client(theirs)), "peer certificate was issued by an untrusted CA, or an intermediate"),
    ] {
        let error = ask(who, &server).await.unwrap_err();
        assert!(error.starts_with(why) && error.ends_with(" [TK2012]"), "{error}");
    }
    // `accept` returns plaintext connections, and leaves it to the caller to reject them.
    assert_eq!(ask(&Security::default(), &server).await, Ok("plain".to_owned()));
}

#[tokio::test]
async fn a_server_has_to_be_the_one_that_was_dialled() {
    let authority = authority();
    let dir = authority.path();
    let asker = Security::open(client(dir)).unwrap();
    let elsewhere = issue(dir, "elsewhere", &["10.0.0.5", "store.local"], Purpose::Node, GOOD);
    let server = serve(Security::open(elsewhere).unwrap()).await;
    let why = "peer certificate is valid for 10.0.0.5, store.local, not for 127.0.0.1: reissue it with 127.0.0.1 in subjectAltName (`tinykv cert issue --host 127.0.0.1`) [TK2012]";
    assert_eq!(ask(&asker, &server).await, Err(why.to_owned()));
    // A client certificate must not be usable as a server certificate.
    let thief = issue(dir, "thief", &["127.0.0.1"], Purpose::Client, GOOD);
    let server = serve(Security::open(thief).unwrap()).await;
    let why = ask(&asker, &server).await.unwrap_err();
    assert!(why.starts_with("peer certificate is not valid for server authentication"), "{why}");
}

#[tokio::test]
async fn plain_text_is_spoken_with_those_who_know_no_tls_only_while_a_cluster_moves() {
    let authority = authority();
    let security = Security::open(node(authority.path())).unwrap();
    let (old, new) = (serve(Security::default()).await, serve(security.clone()).await);
    let moving = security.clone().or_plain();
    assert_eq!(ask(&moving, &old).await, Ok("plain".to_owned()));
    assert_eq!(ask(&moving, &new).await, Ok("tls".to_owned()));
    let why = ask(&security, &old).await.unwrap_err();
    assert!(why.ends_with("[TK2011]"), "{why}");
    assert!(moving.takes_plain() && !security.takes_plain());
    // A certificate error must not trigger the plaintext fallback.
    let nobody = Files { ca: authority.path().join("ca.pem"), ..Files::default() };
    let nobody = Security::open(nobody).unwrap().or_plain();
    let why = "server requires a client certificate, but none was provided [TK2012]";
    assert_eq!(ask(&nobody, &new).await, Err(why.to_owned()));
}

#[tokio::test]
async fn new_files_are_taken_over_once_they_are_whole() {
    let authority = authority();
    let dir = authority.path();
    let asker = Security::open(client(dir)).unwrap();
    let files = issue(dir, "node", &["10.0.0.5"], Purpose::Node, GOOD);
    let server = serve(Security::open(files.clone()).unwrap()).await;
    assert!(ask(&asker, &server).await.is_err());

    // Install the new certificate, but keep the old key.
    let old_key = std::fs::read(&files.key).unwrap();
    node(dir);
    let new_key = std::fs::read(&files.key).unwrap();
    std::fs::write(&files.key, old_key).unwrap();
    later().await;
    let why = ask(&asker, &server).await.unwrap_err();
    assert!(why.contains("not for 127.0.0.1"), "the old certificate must still be in use: {why}");
    std::fs::write(&files.key, new_key).unwrap();
    later().await;
    assert_eq!(ask(&asker, &server).await, Ok("tls".to_owned()));
}

#[tokio::test]
async fn noise_and_silence_end_nothing_but_their_own_connection() {
    let authority = authority();
    let security = Security::open(node(authority.path())).unwrap();
    let server = serve(security.clone()).await;
    for noise in [&b"\x16"[..], b"\x16\x03\x01\xff\xff", &[0x16; 70_000], b""] {
        let mut stream = TcpStream::connect(&server).await.unwrap();
        stream.write_all(noise).await.unwrap();
        let _ = stream.shutdown().await;
        let _ = stream.read_to_end(&mut Vec::new()).await;
    }
    assert_eq!(ask(&security, &server).await, Ok("tls".to_owned()));
}

#[test]
fn what_does_not_belong_together_is_refused_with_the_file() {
    let (ours, theirs) = (authority(), authority());
    let (ours, theirs) = (ours.path(), theirs.path());
    let (node, other) = (node(ours), issue(ours, "other", &[], Purpose::Node, GOOD));
    let why = |files: Files| {
        let error = Security::open(files).unwrap_err();
        assert_eq!(error.code(), types::Code::InvalidCertificate);
        error.to_string().replace(&format!("{}/", ours.display()), "")
    };
    assert_eq!(
        why(Files { key: other.key, ..node.clone() }),
        "other-key.pem: does not match the certificate node.pem: use the certificate and the key that were issued together"
    );
    assert!(why(Files { ca: ours.join("x.pem"), ..node.clone() }).starts_with("x.pem: "));
    let swapped = Files { cert: node.key.clone(), ..node };
    assert_eq!(why(swapped), "node-key.pem: contains no PEM certificate");

    let refused = |dir: &Path, name: &str| {
        let wanted = Wanted {
            name: name.to_owned(),
            hosts: Vec::new(),
            purpose: Purpose::Client,
            valid: days(GOOD),
        };
        authority::issue(dir, &wanted).unwrap_err().to_string()
    };
    for name in ["", "ca", "a/b", "..", "a-key", "ä", &"n".repeat(65)] {
        refused(ours, name);
    }
    assert!(authority::create(ours, days(GOOD)).unwrap_err().to_string().contains("already exists"));
    std::fs::copy(theirs.join("ca.pem"), ours.join("ca.pem")).unwrap();
    assert!(refused(ours, "a").contains("is not a CA certificate"), "{}", refused(ours, "a"));
}

/// Advances the clock past the file poll and role check intervals.
async fn later() {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(2)).await;
    tokio::time::resume();
}

/// Returns the paths of fixtures generated by `fixtures/generate.sh`.
fn fixture(ca: &str, cert: &str, key: &str) -> Files {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    let (ca, cert, key) = (format!("{ca}.pem"), format!("{cert}.pem"), format!("{key}.key"));
    Files { ca: dir.join(ca), cert: dir.join(cert), key: dir.join(key) }
}

fn assert_names(text: &str, cause: &str, fix: &str) {
    assert!(
        text.contains(cause) && text.contains(fix),
        "expected {cause:?} and {fix:?} in: {text}"
    );
}

/// Connects `client` to `server`, expecting the handshake to fail. Returns the client's and the
/// server's error.
async fn both_errors(client: &Security, server: &Security) -> [String; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let accept = async { server.accept(listener.accept().await.unwrap().0).await };
    let (asked, accepted) = tokio::join!(ask(client, &address), accept);
    [asked.unwrap_err(), accepted.unwrap_err().to_string()]
}

#[test]
fn files_that_cannot_be_loaded_are_explained() {
    for (cert, key, cause, fix) in [
        ("v1", "leaf", "v1.pem: is an X.509 version 1", "-extfile"),
        ("p521", "p521", "p521.pem: has an unsupported key (ECDSA on curve P-521)", "P-256"),
        ("rsa1024", "rsa1024", "RSA with 1024 bits", "2048"),
        ("good", "encrypted", "encrypted.key: is encrypted", "openssl pkey"),
        ("good", "encrypted-legacy", "is encrypted", "openssl pkey"),
        ("ca", "leaf", "starts with a CA certificate", "must start with"),
        ("good", "p521", "does not match the certificate", "issue a new certificate"),
    ] {
        assert_names(
            &Security::open(fixture("ca", cert, key)).unwrap_err().to_string(),
            cause,
            fix,
        );
    }
    let good = fixture("ca", "good", "leaf");
    let file = tempfile::NamedTempFile::new().unwrap();
    for (bytes, cause, fix) in [
        (&b"\x30\x82\x01\x00"[..], "DER", "openssl x509"),
        (b"-----BEGIN CERTIFICATE-----\nMIIB\n", "END line is missing", "copy the file again"),
    ] {
        std::fs::write(&file, bytes).unwrap();
        let error = Security::open(Files { cert: file.path().to_owned(), ..good.clone() });
        assert_names(&error.unwrap_err().to_string(), cause, fix);
    }
    let error = Security::open(Files { key: good.cert.clone(), ..good }).unwrap_err();
    assert_names(&error.to_string(), "contains no PEM private key", "check the key path");
}

#[tokio::test]
async fn rejected_certificates_are_explained_on_both_sides() {
    // Each case lists the CA file, the certificate, whether it fails as a client and as a server,
    // and the expected cause and fix.
    for (ca, cert, fails_as, cause, fix) in [
        ("ca", "server-only", [true, false], "lacks clientAuth", "both serverAuth and clientAuth"),
        ("ca", "client-only", [false, true], "lacks serverAuth", "--role peer"),
        ("ca", "no-host", [false, true], "has no subjectAltName", "--host 127.0.0.1"),
        ("ca", "is-ca", [true, true], "is a CA certificate", "CA:FALSE"),
        ("ca", "sha1", [true, true], "SHA-1", "SHA-256"),
        ("ca", "of-intermediate", [true, true], "intermediate certificate is missing", "append"),
        ("self-signed", "self-signed", [true, true], "is self-signed", "tinykv cert ca"),
        ("p521-ca", "of-p521-ca", [true, true], "P-521", "use a CA with"),
        ("rsa1024-ca", "of-rsa1024-ca", [true, true], "RSA with 1024 bits", "use a CA with"),
        ("ca", "chain", [false, false], "", ""),
    ] {
        // The other side has a valid certificate, and both sides trust both CAs.
        let (bad, good) = (fixture(ca, cert, "leaf"), fixture("ca", "good", "leaf"));
        let cas = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&cas, [&bad.ca, &good.ca].map(|ca| std::fs::read(ca).unwrap()).concat())
            .unwrap();
        let open = |files| {
            Security::open_node(Files { ca: cas.path().to_owned(), ..files }, None).unwrap()
        };
        let (bad, good) = (open(bad), open(good));

        bad.advertise("127.0.0.1:1");
        assert_names(&bad.report().unwrap().defects.join("\n"), cause, fix);
        for (fails, client, server) in [(fails_as[0], &bad, &good), (fails_as[1], &good, &bad)] {
            if !fails {
                assert_eq!(ask(client, &serve(server.clone()).await).await.as_deref(), Ok("tls"));
                continue;
            }
            let [at_client, at_server] = both_errors(client, server).await;
            assert_names(&at_client, cause, fix);
            assert!(at_client.ends_with("[TK2012]"), "{at_client}");
            if std::ptr::eq(server, &good) {
                assert_names(&at_server, cause, fix);
            }
        }
    }
}

#[tokio::test]
async fn a_node_with_roles_only_talks_to_servers_that_are_peers() {
    let authority = authority();
    let files = node(authority.path());
    let server = serve(Security::open(files.clone()).unwrap()).await;
    let is_peer = Arc::new(AtomicBool::new(true));
    let role = Arc::clone(&is_peer);
    let check = move |name: Option<&str>| match name == Some("node") && role.load(Ordering::SeqCst)
    {
        true => Ok(()),
        false => Err("node has read".to_owned()),
    };
    let dialler = Security::open_node(files, Some(Box::new(check))).unwrap().or_plain();
    assert_eq!(ask(&dialler, &server).await.as_deref(), Ok("tls"));

    let mut open = dialler.connect(&server, Speaks::Grpc).await.unwrap();
    is_peer.store(false, Ordering::SeqCst);
    let error = dialler.connect(&server, Speaks::Grpc).await.unwrap_err().to_string();
    assert_names(&error, "lacks the role peer (node has read)", "security.roles-path");
    later().await;
    assert_eq!(open.write_all(b"?").await.unwrap_err().to_string(), error);
}

#[tokio::test]
async fn a_reload_keeps_the_old_certificate_if_the_new_one_is_unusable() {
    let (ours, theirs) = (authority(), authority());
    let (dir, theirs) = (ours.path(), theirs.path());
    let files = node(dir);
    let check = |name: Option<&str>| (name == Some("node")).then_some(()).ok_or_else(String::new);
    let security = Security::open_node(files.clone(), Some(Box::new(check))).unwrap();
    security.advertise("127.0.0.1:1");
    let (before, server) = (security.report(), serve(security.clone()).await);
    let asker = Security::open(issue(dir, "app", &[], Purpose::Client, 9..100)).unwrap();
    let install = |new: Files| {
        std::fs::rename(new.cert, &files.cert).unwrap();
        std::fs::rename(new.key, &files.key).unwrap();
    };
    for (ca, name, host, purpose, valid) in [
        (dir, "node", "127.0.0.1", Purpose::Node, 1..4),
        (dir, "node", "127.0.0.1", Purpose::Node, 12..99),
        (dir, "node", "127.0.0.1", Purpose::Client, 9..99),
        (dir, "node", "10.0.0.5", Purpose::Node, 9..99),
        (dir, "no-role", "127.0.0.1", Purpose::Node, 9..99),
        (theirs, "node", "127.0.0.1", Purpose::Node, 9..99),
    ] {
        install(issue(ca, name, &[host], purpose, valid));
        later().await;
        assert_eq!(security.report(), before);
        assert_eq!(ask(&asker, &server).await.as_deref(), Ok("tls"));
    }
    install(issue(dir, "node", &["127.0.0.1"], Purpose::Node, 9..99));
    later().await;
    assert!(before.unwrap().certificates[0] < security.report().unwrap().certificates[0]);
}

#[tokio::test]
async fn a_node_reports_its_chain_and_the_expiring_certificates_of_clients() {
    let names = |security: &Security| -> Vec<(Kind, String)> {
        let certificates = security.report().unwrap().certificates;
        certificates.into_iter().map(|found| (found.kind, found.name)).collect()
    };
    let chain = names(&Security::open_node(fixture("ca", "chain", "leaf"), None).unwrap());
    let expected =
        [(Kind::Node, "of-intermediate"), (Kind::Intermediate, "intermediate"), (Kind::Ca, "ca")];
    assert_eq!(chain, expected.map(|(kind, name)| (kind, name.to_owned())));

    let authority = authority();
    let dir = authority.path();
    let security = Security::open_node(node(dir), None).unwrap();
    let server = serve(security.clone()).await;
    for (valid, is_reported) in [(9..20, true), (9..99, false)] {
        let app = Security::open(issue(dir, "app", &[], Purpose::Client, valid)).unwrap();
        ask(&app, &server).await.unwrap();
        assert_eq!(names(&security).contains(&(Kind::Client, "app".to_owned())), is_reported);
    }
}

#[test]
fn hosts_are_names_or_addresses_in_any_usual_spelling() {
    let authority = authority();
    let dir = authority.path();
    let hosts =
        ["[fd00::1]", "FD00:0::2", "fe80::3%eth0", "DB1.Example.com.", "*.db.test", "store_1"];
    let security = Security::open_node(issue(dir, "n", &hosts, Purpose::Node, GOOD), None).unwrap();
    for host in [
        "[fd00::1]",
        "[fd00::2]",
        "[fe80::3]",
        "db1.example.com",
        "DB1.example.com.",
        "a.db.test",
        "store_1",
    ] {
        security.advertise(&format!("{host}:2379"));
    }
    assert_eq!(security.report().unwrap().defects, [""; 0]);
    security.advertise("[fd00::9]:2379");
    assert_names(&security.report().unwrap().defects.concat(), "not for fd00::9", "--host fd00::9");

    for (host, why) in [
        ("10.0.0.1:2379", "has a port: give only the host, 10.0.0.1"),
        ("https://[fd00::1]:2379", "has a port: give only the host, fd00::1"),
        ("0.0.0.0", "listen address"),
        ("[::]", "listen address"),
        ("", "is not a host name"),
        ("a b", "is not a host name"),
        ("10.0.0.256", "is not a host name"),
    ] {
        let hosts = vec![host.to_owned()];
        let wanted =
            Wanted { name: "n".to_owned(), hosts, purpose: Purpose::Node, valid: days(GOOD) };
        assert_names(&authority::issue(dir, &wanted).unwrap_err().to_string(), why, host);
    }
}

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
    Claim, Files, Identity, Kind, Protocol, Security, Stream,
    authority::{self, CertificateSpec, Purpose},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

const DAY: u64 = 24 * 3600;

/// Converts a range of day numbers to a certificate validity period. Day 10 is the current time, so
/// day 9 is 24 hours ago and day 11 is 24 hours from now.
#[allow(clippy::disallowed_methods, reason = "certificates are validated against the system clock")]
fn days(days: Range<u64>) -> Range<Duration> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    let day = |day: u64| now + Duration::from_secs(day * DAY) - Duration::from_secs(10 * DAY);
    day(days.start)..day(days.end)
}

/// The day numbers of a currently valid certificate, as input for `days`. Day 10 is the current
/// time, so the certificate is valid from yesterday until tomorrow.
const VALID: Range<u64> = 9..11;

fn create_ca() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    authority::create(dir.path(), days(VALID)).unwrap();
    dir
}

fn issue(dir: &Path, name: &str, hosts: &[&str], purpose: Purpose, valid: Range<u64>) -> Files {
    let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
    let spec =
        CertificateSpec { name: name.to_owned(), hosts, purpose, grant: None, valid: days(valid) };
    let (cert, key) = authority::issue(dir, &spec).unwrap();
    Files { ca: dir.join("ca.pem"), cert, key }
}

fn node(dir: &Path) -> Files {
    issue(dir, "node", &["127.0.0.1", "localhost"], Purpose::Node, VALID)
}

fn client(dir: &Path) -> Files {
    issue(dir, "client", &[], Purpose::Client, VALID)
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
                let response: &[u8] = if stream.is_tls() { b"tls" } else { b"plain" };
                let mut request = [0; 1];
                stream.read_exact(&mut request).await?;
                stream.write_all(response).await?;
                stream.shutdown().await
            });
        }
    });
    address
}

/// Sends a request and returns the server's response or the error message.
async fn probe(security: &Security, address: &str) -> Result<String, String> {
    let exchange = async {
        let mut stream: Stream = security.connect(address, Protocol::Grpc).await?;
        stream.write_all(b"?").await?;
        stream.flush().await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        io::Result::Ok(response)
    };
    exchange.await.map_err(|error| error.to_string())
}

#[tokio::test]
async fn server_accepts_only_valid_client_certificates() {
    let ours = create_ca();
    let theirs = create_ca();
    let ours = ours.path();
    let theirs = theirs.path();
    let server = serve(Security::open(node(ours)).unwrap()).await;
    let ca = ours.join("ca.pem");
    let from = |files: Files| Security::open(files).unwrap();
    assert_eq!(probe(&from(client(ours)), &server).await, Ok("tls".to_owned()));
    assert_eq!(probe(&from(node(ours)), &server).await, Ok("tls".to_owned()));

    let anonymous = from(Files { ca: ca.clone(), ..Files::default() });
    let foreign = from(Files { ca: ca.clone(), ..client(theirs) });
    let expired = from(issue(ours, "expired", &[], Purpose::Client, 1..4));
    let not_yet_valid = from(issue(ours, "early", &[], Purpose::Client, 12..14));
    for (security, expected) in [
        (&anonymous, "server requires a client certificate, but none was provided"),
        (
            &foreign,
            "peer rejected the local certificate: it was issued by an untrusted CA, or an \
             intermediate",
        ),
        (&expired, "peer rejected the local certificate: it has expired (at 2"),
        (&not_yet_valid, "peer rejected the local certificate: it is not valid yet (not before 2"),
        (
            &from(client(theirs)),
            "peer certificate was issued by an untrusted CA, or an intermediate",
        ),
    ] {
        let error = probe(security, &server).await.unwrap_err();
        assert!(error.starts_with(expected) && error.ends_with(" [TK2012]"), "{error}");
    }
    // `accept` returns plaintext connections, and leaves it to the caller to reject them.
    assert_eq!(probe(&Security::default(), &server).await, Ok("plain".to_owned()));
}

#[tokio::test]
async fn client_verifies_server_host_and_key_usage() {
    let ca_dir = create_ca();
    let dir = ca_dir.path();
    let app = Security::open(client(dir)).unwrap();
    let elsewhere = issue(dir, "elsewhere", &["10.0.0.5", "store.local"], Purpose::Node, VALID);
    let server = serve(Security::open(elsewhere).unwrap()).await;
    let message = "peer certificate is valid for 10.0.0.5, store.local, not for 127.0.0.1: reissue it with \
         127.0.0.1 in subjectAltName (`tinykv cert issue --host 127.0.0.1`) [TK2012]";
    assert_eq!(probe(&app, &server).await, Err(message.to_owned()));
    // A client certificate must not be usable as a server certificate.
    let impostor = issue(dir, "thief", &["127.0.0.1"], Purpose::Client, VALID);
    let server = serve(Security::open(impostor).unwrap()).await;
    let message = probe(&app, &server).await.unwrap_err();
    assert!(
        message.starts_with("peer certificate is not valid for server authentication"),
        "{message}"
    );
}

#[tokio::test]
async fn plaintext_fallback_is_opt_in() {
    let ca_dir = create_ca();
    let security = Security::open(node(ca_dir.path())).unwrap();
    let old = serve(Security::default()).await;
    let new = serve(security.clone()).await;
    let migrating = security.clone().or_plain();
    assert_eq!(probe(&migrating, &old).await, Ok("plain".to_owned()));
    assert_eq!(probe(&migrating, &new).await, Ok("tls".to_owned()));
    let message = probe(&security, &old).await.unwrap_err();
    assert!(message.ends_with("[TK2011]"), "{message}");
    assert!(migrating.allows_plaintext() && !security.allows_plaintext());
    // A certificate error must not trigger the plaintext fallback.
    let anonymous = Files { ca: ca_dir.path().join("ca.pem"), ..Files::default() };
    let anonymous = Security::open(anonymous).unwrap().or_plain();
    let message = "server requires a client certificate, but none was provided [TK2012]";
    assert_eq!(probe(&anonymous, &new).await, Err(message.to_owned()));
}

#[tokio::test]
async fn reload_waits_for_matching_certificate_and_key() {
    let ca_dir = create_ca();
    let dir = ca_dir.path();
    let app = Security::open(client(dir)).unwrap();
    let files = issue(dir, "node", &["10.0.0.5"], Purpose::Node, VALID);
    let server = serve(Security::open(files.clone()).unwrap()).await;
    assert!(probe(&app, &server).await.is_err());

    // Install the new certificate, but keep the old key.
    let old_key = std::fs::read(&files.key).unwrap();
    node(dir);
    let new_key = std::fs::read(&files.key).unwrap();
    std::fs::write(&files.key, old_key).unwrap();
    advance_clock().await;
    let error = probe(&app, &server).await.unwrap_err();
    assert!(
        error.contains("not for 127.0.0.1"),
        "the old certificate must still be in use: {error}"
    );
    std::fs::write(&files.key, new_key).unwrap();
    advance_clock().await;
    assert_eq!(probe(&app, &server).await, Ok("tls".to_owned()));
}

#[tokio::test]
async fn malformed_handshakes_do_not_affect_other_connections() {
    let ca_dir = create_ca();
    let security = Security::open(node(ca_dir.path())).unwrap();
    let server = serve(security.clone()).await;
    for noise in [&b"\x16"[..], b"\x16\x03\x01\xff\xff", &[0x16; 70_000], b""] {
        let mut stream = TcpStream::connect(&server).await.unwrap();
        stream.write_all(noise).await.unwrap();
        let _ = stream.shutdown().await;
        let _ = stream.read_to_end(&mut Vec::new()).await;
    }
    assert_eq!(probe(&security, &server).await, Ok("tls".to_owned()));
}

#[test]
fn mismatched_files_and_invalid_names_are_rejected() {
    let ours = create_ca();
    let theirs = create_ca();
    let ours = ours.path();
    let theirs = theirs.path();
    let node = node(ours);
    let other = issue(ours, "other", &[], Purpose::Node, VALID);
    let open_error = |files: Files| {
        let error = Security::open(files).unwrap_err();
        assert_eq!(error.code(), types::Code::InvalidCertificate);
        error.to_string().replace(&format!("{}/", ours.display()), "")
    };
    assert_eq!(
        open_error(Files { key: other.key, ..node.clone() }),
        "other-key.pem: does not match the certificate node.pem: use the certificate and the key \
         that were issued together"
    );
    assert!(open_error(Files { ca: ours.join("x.pem"), ..node.clone() }).starts_with("x.pem: "));
    let swapped = Files { cert: node.key.clone(), ..node };
    assert_eq!(open_error(swapped), "node-key.pem: contains no PEM certificate");

    let issue_error = |dir: &Path, name: &str| {
        let spec = CertificateSpec {
            name: name.to_owned(),
            hosts: Vec::new(),
            purpose: Purpose::Client,
            grant: None,
            valid: days(VALID),
        };
        authority::issue(dir, &spec).unwrap_err().to_string()
    };
    for name in ["", "ca", "a/b", "..", "a-key", "ä", &"n".repeat(65)] {
        issue_error(ours, name);
    }
    assert!(
        authority::create(ours, days(VALID)).unwrap_err().to_string().contains("already exists")
    );
    std::fs::copy(theirs.join("ca.pem"), ours.join("ca.pem")).unwrap();
    assert!(
        issue_error(ours, "a").contains("is not a CA certificate"),
        "{}",
        issue_error(ours, "a")
    );
}

/// Advances the clock past the file poll and role check intervals.
async fn advance_clock() {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(2)).await;
    tokio::time::resume();
}

/// Returns the paths of fixtures generated by `fixtures/generate.sh`.
fn fixture(ca: &str, cert: &str, key: &str) -> Files {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    let ca = format!("{ca}.pem");
    let cert = format!("{cert}.pem");
    let key = format!("{key}.key");
    Files { ca: dir.join(ca), cert: dir.join(cert), key: dir.join(key) }
}

fn assert_explains(text: &str, cause: &str, fix: &str) {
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
    let (probed, accepted) = tokio::join!(probe(client, &address), accept);
    [probed.unwrap_err(), accepted.unwrap_err().to_string()]
}

#[test]
fn load_errors_explain_cause_and_fix() {
    for (cert, key, cause, fix) in [
        ("v1", "leaf", "v1.pem: is an X.509 version 1", "-extfile"),
        ("p521", "p521", "p521.pem: has an unsupported key (ECDSA on curve P-521)", "P-256"),
        ("rsa1024", "rsa1024", "RSA with 1024 bits", "2048"),
        ("good", "encrypted", "encrypted.key: is encrypted", "openssl pkey"),
        ("good", "encrypted-legacy", "is encrypted", "openssl pkey"),
        ("ca", "leaf", "starts with a CA certificate", "must start with"),
        ("good", "p521", "does not match the certificate", "issue a new certificate"),
    ] {
        assert_explains(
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
        assert_explains(&error.unwrap_err().to_string(), cause, fix);
    }

    let error = Security::open(Files { key: good.cert.clone(), ..good }).unwrap_err();
    assert_explains(&error.to_string(), "contains no PEM private key", "check the key path");
}

#[tokio::test]
async fn rejected_certificates_are_explained_on_both_sides() {
    // Each case lists the CA file, the certificate, two flags, and the expected cause and fix. The
    // flags say whether the certificate is rejected when used by a client and when used by a
    // server.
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
        // One side uses the certificate under test, and the other side uses a valid certificate.
        // Both sides trust both CAs.
        let bad = fixture(ca, cert, "leaf");
        let good = fixture("ca", "good", "leaf");
        let cas = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&cas, [&bad.ca, &good.ca].map(|ca| std::fs::read(ca).unwrap()).concat())
            .unwrap();
        let open = |files| {
            Security::open_node(Files { ca: cas.path().to_owned(), ..files }, None).unwrap()
        };
        let bad = open(bad);
        let good = open(good);

        bad.advertise("127.0.0.1:1");
        assert_explains(&bad.report().unwrap().defects.join("\n"), cause, fix);
        for (fails, client, server) in [(fails_as[0], &bad, &good), (fails_as[1], &good, &bad)] {
            if !fails {
                assert_eq!(probe(client, &serve(server.clone()).await).await.as_deref(), Ok("tls"));
                continue;
            }
            let [at_client, at_server] = both_errors(client, server).await;
            assert_explains(&at_client, cause, fix);
            assert!(at_client.ends_with("[TK2012]"), "{at_client}");
            if std::ptr::eq(server, &good) {
                assert_explains(&at_server, cause, fix);
            }
        }
    }
}

#[test]
fn only_another_ca_issues_unrestricted_certificates() {
    let claim = |files| Security::open(files).unwrap().identity().unwrap().claim;
    assert_eq!(claim(fixture("ca", "good", "leaf")), Claim::Unrestricted);
    assert_eq!(claim(node(create_ca().path())), Claim::Unknown);
}

#[tokio::test]
async fn node_requires_peer_role_from_servers() {
    let ca_dir = create_ca();
    let files = node(ca_dir.path());
    let server = serve(Security::open(files.clone()).unwrap()).await;
    let is_peer = Arc::new(AtomicBool::new(true));
    let role = Arc::clone(&is_peer);
    let check = move |server: &Identity| {
        if server.name.as_deref() == Some("node") && role.load(Ordering::SeqCst) {
            Ok(())
        } else {
            Err("node has read".to_owned())
        }
    };
    let dialler = Security::open_node(files, Some(Box::new(check))).unwrap().or_plain();
    assert_eq!(probe(&dialler, &server).await.as_deref(), Ok("tls"));

    let mut open = dialler.connect(&server, Protocol::Grpc).await.unwrap();
    is_peer.store(false, Ordering::SeqCst);
    let error = dialler.connect(&server, Protocol::Grpc).await.unwrap_err().to_string();
    assert_explains(&error, "lacks the role peer (node has read)", "security.roles-path");
    advance_clock().await;
    assert_eq!(open.write_all(b"?").await.unwrap_err().to_string(), error);
}

#[tokio::test]
async fn reload_keeps_old_certificate_if_new_one_is_unusable() {
    let ours = create_ca();
    let theirs = create_ca();
    let dir = ours.path();
    let theirs = theirs.path();
    let files = node(dir);

    let check = |own: &Identity| {
        (own.name.as_deref() == Some("node")).then_some(()).ok_or_else(String::new)
    };
    let security = Security::open_node(files.clone(), Some(Box::new(check))).unwrap();
    security.advertise("127.0.0.1:1");
    let before = security.report();
    let server = serve(security.clone()).await;
    let app = Security::open(issue(dir, "app", &[], Purpose::Client, 9..100)).unwrap();

    let install = |new: Files| {
        std::fs::rename(new.cert, &files.cert).unwrap();
        std::fs::rename(new.key, &files.key).unwrap();
    };

    // Each of these certificates has one defect.
    for (ca, name, host, purpose, valid) in [
        (dir, "node", "127.0.0.1", Purpose::Node, 1..4),
        (dir, "node", "127.0.0.1", Purpose::Node, 12..99),
        (dir, "node", "127.0.0.1", Purpose::Client, 9..99),
        (dir, "node", "10.0.0.5", Purpose::Node, 9..99),
        (dir, "no-role", "127.0.0.1", Purpose::Node, 9..99),
        (theirs, "node", "127.0.0.1", Purpose::Node, 9..99),
    ] {
        install(issue(ca, name, &[host], purpose, valid));
        advance_clock().await;
        assert_eq!(security.report(), before);
        assert_eq!(probe(&app, &server).await.as_deref(), Ok("tls"));
    }

    install(issue(dir, "node", &["127.0.0.1"], Purpose::Node, 9..99));
    advance_clock().await;
    assert!(before.unwrap().certificates[0] < security.report().unwrap().certificates[0]);
}

#[tokio::test]
async fn report_lists_chain_and_expiring_client_certificates() {
    let names = |security: &Security| -> Vec<(Kind, String)> {
        let certificates = security.report().unwrap().certificates;
        certificates.into_iter().map(|found| (found.kind, found.name)).collect()
    };
    let chain = names(&Security::open_node(fixture("ca", "chain", "leaf"), None).unwrap());
    let expected =
        [(Kind::Node, "of-intermediate"), (Kind::Intermediate, "intermediate"), (Kind::Ca, "ca")];
    assert_eq!(chain, expected.map(|(kind, name)| (kind, name.to_owned())));

    let ca_dir = create_ca();
    let dir = ca_dir.path();
    let security = Security::open_node(node(dir), None).unwrap();
    let server = serve(security.clone()).await;
    for (valid, is_reported) in [(9..20, true), (9..99, false)] {
        let app = Security::open(issue(dir, "app", &[], Purpose::Client, valid)).unwrap();
        probe(&app, &server).await.unwrap();
        assert_eq!(names(&security).contains(&(Kind::Client, "app".to_owned())), is_reported);
    }
}

#[test]
fn hosts_are_normalized_and_validated() {
    let ca_dir = create_ca();
    let dir = ca_dir.path();
    let hosts =
        ["[fd00::1]", "FD00:0::2", "fe80::3%eth0", "DB1.Example.com.", "*.db.test", "store_1"];
    let security =
        Security::open_node(issue(dir, "n", &hosts, Purpose::Node, VALID), None).unwrap();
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
    assert_explains(
        &security.report().unwrap().defects.concat(),
        "not for fd00::9",
        "--host fd00::9",
    );

    for (host, cause) in [
        ("10.0.0.1:2379", "has a port: give only the host, 10.0.0.1"),
        ("https://[fd00::1]:2379", "has a port: give only the host, fd00::1"),
        ("0.0.0.0", "listen address"),
        ("[::]", "listen address"),
        ("", "is not a host name"),
        ("a b", "is not a host name"),
        ("10.0.0.256", "is not a host name"),
    ] {
        let hosts = vec![host.to_owned()];
        let spec = CertificateSpec {
            name: "n".to_owned(),
            hosts,
            purpose: Purpose::Node,
            grant: None,
            valid: days(VALID),
        };
        assert_explains(&authority::issue(dir, &spec).unwrap_err().to_string(), cause, host);
    }
}

//! Tests the binaries as real processes: output streams, the ready file, signals and exit codes.
//!
//! Every process listens on ephemeral ports, and keeps its data in its own directory or in memory.
#![cfg(feature = "cli")]

use std::path::Path;

use proto::{
    health::{HealthCheckRequest, health_client::HealthClient},
    kvrpcpb::{RawGetRequest, RawGetResponse},
    pdpb::{self, pd_client::PdClient},
    tikvpb::{batch_commands_request::request::Cmd, tikv_client::TikvClient},
};
use rustix::process::Signal;
use testkit::{WithDeadline, eventually_blocking};
use testkit::{
    block_on,
    command::{Running, command, output},
    patient, wire,
};
use tokio_stream::StreamExt;

pub(crate) const TINYKV: &str = env!("CARGO_BIN_EXE_tinykv");
const STORE: &str = env!("CARGO_BIN_EXE_tinykv-server");
const SCHEDULER: &str = env!("CARGO_BIN_EXE_tinyscheduler-server");

pub(crate) const EPHEMERAL_PORTS: [&str; 6] = [
    "--scheduler-addr",
    "127.0.0.1:0",
    "--store-addr",
    "127.0.0.1:0",
    "--status-addr",
    "127.0.0.1:0",
];

#[test]
fn dev_reports_addresses_and_exits_0_on_signal() {
    let dir = tempfile::tempdir().unwrap();
    let args: Vec<&str> = ["dev", "--memory"].into_iter().chain(EPHEMERAL_PORTS).collect();
    for signal in [Signal::INT, Signal::TERM] {
        let (process, ready) = Running::start(TINYKV, dir.path(), &args);
        assert_eq!(ready["format"], 1);
        assert_eq!(ready["pid"], process.0.id());
        for list in ["schedulers", "stores", "status"] {
            let addr: std::net::SocketAddr = ready[list][0].as_str().unwrap().parse().unwrap();
            assert_ne!(addr.port(), 0);
            std::net::TcpStream::connect(addr).unwrap();
        }
        assert_eq!(ready["scheduler"], ready["schedulers"][0]);

        process.signal(signal);
        assert_eq!(process.exit_code(), 0);
    }

    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        1,
        "--memory should create no file other than the ready file"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs prlimit")]
fn leaked_connections_and_a_lack_of_descriptors_do_not_stop_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let args: Vec<&str> = ["dev"].into_iter().chain(EPHEMERAL_PORTS).collect();
    let (mut process, ready) = Running::start(TINYKV, dir.path(), &args);
    let pid = format!("--pid={}", process.0.id());
    let limit_files = |files: u32| {
        let args = [&pid, &format!("--nofile={files}:256")[..]];
        assert_eq!(output("prlimit", dir.path(), &args).0, 0);
    };
    let addrs = ["schedulers", "stores", "status"].map(|list| ready[list][0].as_str().unwrap());
    let run = |args: &[&str]| output(TINYKV, dir.path(), &[args, &["-e", addrs[0]]].concat());

    limit_files(256);
    let connect = |addr| std::net::TcpStream::connect(addr).unwrap();
    let _leaked: Vec<_> = addrs.into_iter().cycle().take(300).map(connect).collect();
    process.wait_for("connection limit reached");
    let reports_both = |status: &String| status.matches("at its connection limit").count() >= 2;
    eventually_blocking("status reports the limit", || run(&["status"]).1, reports_both);

    // A new client gets in. Its second write can only be flushed after the descriptors have run out.
    block_on(async {
        let options = client::Options { connections_per_store: 1, ..patient::options() };
        let connected = client::Client::connect([addrs[0]], options);
        let raw = connected.await.unwrap().raw();
        raw.put("a", "1").await.unwrap();
        limit_files(3);
        raw.put("a", "2").await.unwrap();
    });
    process.signal(Signal::TERM);
    process.wait_for("waiting for a file descriptor");
    limit_files(256);
    assert_eq!(process.exit_code(), 0);
}

async fn channel(addr: &serde_json::Value) -> tonic::transport::Channel {
    wire::dial(addr.as_str().unwrap()).await
}

/// Transfers the leadership among three scheduler members, before and after a restart. The members
/// listen on ephemeral ports, so their addresses change across the restart.
#[test]
fn dev_schedulers_transfer_leadership_and_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = None;
    // The second start omits `--schedulers`, because the data directory records the member count.
    for start in [&["dev", "--schedulers", "3"][..], &["dev"]] {
        let args: Vec<&str> = start.iter().copied().chain(EPHEMERAL_PORTS).collect();
        let (process, ready) = Running::start(TINYKV, dir.path(), &args);
        let endpoint = ready["schedulers"][1].as_str().unwrap();

        let run = |words: &str| {
            let words = words.split(' ').chain(["-e", endpoint, "-o", "json"]);
            let (code, stdout, stderr) = output(TINYKV, dir.path(), &Vec::from_iter(words));
            assert_eq!(code, 0, "{stderr}");
            stdout
        };
        let mut leader = || {
            let listed: serde_json::Value = serde_json::from_str(&run("scheduler")).unwrap();
            let listed = listed["members"].as_array().unwrap().clone();
            let leader = listed.iter().find(|member| member["leader"] == true).cloned();
            let ids: Vec<u64> =
                listed.iter().map(|member| member["id"].as_u64().unwrap()).collect();
            assert_eq!((ids.len(), &ids), (3, &*members.get_or_insert(ids.clone())));
            leader.map(|leader| leader["id"].as_u64().unwrap())
        };

        run("put key value");
        let before = leader();
        run("scheduler transfer");
        eventually_blocking("the leader has changed", leader, |now| {
            now.is_some() && *now != before
        });
        assert!(run("get key").contains("value"));
        process.signal(Signal::TERM);
        assert_eq!(process.exit_code(), 0);
    }
}

/// Real clients keep their `BatchCommands` and TSO streams open indefinitely, so a graceful
/// shutdown must close these streams instead of waiting for them.
#[test]
fn open_client_streams_do_not_delay_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let args: Vec<&str> = ["dev", "--memory"].into_iter().chain(EPHEMERAL_PORTS).collect();
    let (process, ready) = Running::start(TINYKV, dir.path(), &args);
    block_on(async {
        let mut store = TikvClient::new(channel(&ready["stores"][0]).await);
        let batch = wire::batch(7, Cmd::Empty(Default::default()));
        let batches = tokio_stream::once(batch).chain(tokio_stream::pending());
        let mut responses = store.batch_commands(batches).await.unwrap().into_inner();
        assert_eq!(responses.message().with_deadline().await.unwrap().unwrap().request_ids, [7]);

        let mut scheduler = PdClient::new(channel(&ready["scheduler"]).await);
        let members = scheduler.get_members(pdpb::GetMembersRequest::default()).await.unwrap();
        let cluster_id = members.into_inner().header.unwrap().cluster_id;
        let header = wire::header(cluster_id);
        let tso_request = pdpb::TsoRequest { header, count: 1, ..Default::default() };
        let tso_request = tokio_stream::once(tso_request).chain(tokio_stream::pending());
        let mut timestamps = scheduler.tso(tso_request).await.unwrap().into_inner();
        assert_eq!(timestamps.message().with_deadline().await.unwrap().unwrap().count, 1);

        process.signal(Signal::TERM);
        assert!(
            responses.message().with_deadline().await.unwrap().is_none(),
            "the batch stream should end without an error"
        );
        // The TSO stream ends with "not leader", so that the client fails over to another scheduler
        // member.
        let end = timestamps.message().with_deadline().await.unwrap_err();
        assert_eq!((end.code(), end.message()), (tonic::Code::Unavailable, "not leader"));
    });
    let (code, stderr) = process.wait_for_exit();
    assert_eq!(code, 0);
    assert!(!stderr.contains("deadline"), "{stderr}");
}

#[test]
fn second_signal_exits_immediately() {
    let dir = tempfile::tempdir().unwrap();
    let args: Vec<&str> = ["dev", "--memory"].into_iter().chain(EPHEMERAL_PORTS).collect();
    let (mut process, ready) = Running::start(TINYKV, dir.path(), &args);
    block_on(async {
        let channel = channel(&ready["stores"][0]).await;
        let mut store = tonic::client::Grpc::new(channel.clone());
        store.ready().await.unwrap();
        // Start a unary call whose request never completes, so that the graceful shutdown has to
        // wait.
        let request = tonic::Request::new(tokio_stream::pending::<RawGetRequest>());
        let path = "/tikvpb.Tikv/RawGet".parse().unwrap();
        let codec = tonic_prost::ProstCodec::<RawGetRequest, RawGetResponse>::default();
        let stuck = std::pin::pin!(store.client_streaming(request, path, codec));

        let mut health = HealthClient::new(channel);
        tokio::select! {
            biased;
            result = stuck => panic!("the stuck call should not complete, but returned {:?}", result.map(|_| ())),
            // The health check follows the stuck call on the same connection, so a health response
            // proves that the server has received the stuck call.
            healthy = health.check(HealthCheckRequest::default()) => drop(healthy.unwrap()),
        }

        // Keep the stuck call's future alive during the shutdown, because dropping the future would
        // cancel the call.
        process.signal(Signal::TERM);
        process.wait_for("shutting down");
        process.signal(Signal::INT);
        assert_eq!(process.exit_code(), 130);
    });
}

/// The FORMAT file can be missing after an interrupted initialization or an accidental deletion. In
/// that case, the store must not reinitialize its existing data.
#[test]
fn missing_format_file_keeps_data_and_rejects_other_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let args: Vec<&str> = ["dev", "--data", "data"].into_iter().chain(EPHEMERAL_PORTS).collect();
    let format = dir.path().join("data/store-1/FORMAT");

    let (process, ready) = Running::start(TINYKV, dir.path(), &args);
    let endpoint = ready["scheduler"].as_str().unwrap();
    let (code, _, stderr) = output(TINYKV, dir.path(), &["put", "k", "v", "-e", endpoint]);
    assert_eq!(code, 0, "{stderr}");
    process.signal(Signal::TERM);
    assert_eq!(process.exit_code(), 0);

    std::fs::remove_file(&format).unwrap();
    let (process, ready) = Running::start(TINYKV, dir.path(), &args);
    let endpoint = ready["scheduler"].as_str().unwrap();
    let (_, value, stderr) = output(TINYKV, dir.path(), &["get", "k", "-e", endpoint]);
    assert_eq!(value, "v\n", "{stderr}");
    assert!(format.exists());
    process.signal(Signal::TERM);
    assert_eq!(process.exit_code(), 0);

    // Deleting the scheduler's data makes the next start create a different cluster.
    std::fs::remove_file(&format).unwrap();
    std::fs::remove_dir_all(dir.path().join("data/scheduler")).unwrap();
    let (code, _, stderr) = output(TINYKV, dir.path(), &args);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("its engine holds store"), "{stderr}");
    assert!(!format.exists(), "a failed start should not recreate the FORMAT file");
}

#[test]
fn missing_scheduler_data_requires_recovery() {
    let dir = tempfile::tempdir().unwrap();
    let args: Vec<&str> = ["dev", "--data", "data"].into_iter().chain(EPHEMERAL_PORTS).collect();
    let (process, ready) = Running::start(TINYKV, dir.path(), &args);
    let endpoint = ready["scheduler"].as_str().unwrap();
    let (code, _, stderr) = output(TINYKV, dir.path(), &["put", "k", "v", "-e", endpoint]);
    assert_eq!(code, 0, "{stderr}");
    drop(process);
    std::fs::remove_dir_all(dir.path().join("data/scheduler")).unwrap();

    let (code, _, stderr) = output(TINYKV, dir.path(), &args);
    assert_eq!(code, 1, "{stderr}");
    let remedy = "tinykv recover scheduler --data data";
    assert!(stderr.starts_with("error[TK3020]") && stderr.contains(remedy), "{stderr}");

    let (code, _, stderr) =
        output(TINYKV, dir.path(), &["recover", "scheduler", "--data", "data", "--yes"]);
    assert_eq!(code, 0, "{stderr}");
    let (_process, ready) = Running::start(TINYKV, dir.path(), &args);
    let endpoint = ready["scheduler"].as_str().unwrap();
    let (_, value, stderr) = output(TINYKV, dir.path(), &["get", "k", "-e", endpoint]);
    assert_eq!(value, "v\n", "{stderr}");
}

#[test]
fn course_binaries_form_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| {
        let path = dir.path().join(name);
        std::fs::create_dir(&path).unwrap();
        path
    };
    let (scheduler, ready) = Running::start(
        SCHEDULER,
        &at("s"),
        &["-client-urls=http://127.0.0.1:0", "-data-dir", "data"],
    );
    let endpoint = ready["scheduler"].as_str().unwrap();
    assert_eq!(ready["stores"], serde_json::json!([]));

    let (store, ready) = Running::start(
        STORE,
        &at("kv"),
        &["-scheduler", endpoint, "--addr=127.0.0.1:0", "-path", "data"],
    );
    assert_eq!(ready["scheduler"], endpoint);
    assert_eq!(ready["stores"].as_array().unwrap().len(), 1);
    assert!(dir.path().join("kv/data/store-1/FORMAT").exists());
    assert!(dir.path().join("s/data/scheduler/FORMAT").exists());

    store.signal(Signal::TERM);
    assert_eq!(store.exit_code(), 0);
    scheduler.signal(Signal::INT);
    assert_eq!(scheduler.exit_code(), 1);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn port_in_use_error_names_owner() {
    let dir = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap().to_string();
    let args: Vec<&str> = ["dev", "--memory"].into_iter().chain(EPHEMERAL_PORTS).collect();
    let args: Vec<&str> =
        args.iter().enumerate().map(|(i, arg)| if i == 3 { addr.as_str() } else { arg }).collect();
    let (code, stdout, stderr) = output(TINYKV, dir.path(), &args);
    assert_eq!((code, stdout.as_str()), (1, ""));
    let expected =
        format!("error[TK1004]: cannot listen on {addr}: in use by pid {} (", std::process::id());
    assert!(stderr.starts_with(&expected), "{stderr}");
    assert!(stderr.contains("--scheduler-addr 127.0.0.1:0"), "{stderr}");
}

#[test]
fn config_errors_report_location_and_exit_3() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(
        dir.path().join("wrong.toml"),
        "[server]\nadr = \"127.0.0.1:1\"\n\n[log]\nlevel = 3\n",
    )
    .unwrap();

    for args in [&["config", "check", "wrong.toml"][..], &["dev", "--config-file", "wrong.toml"]] {
        let (code, stdout, stderr) = output(TINYKV, dir.path(), args);
        assert_eq!((code, stdout.as_str()), (3, ""), "{args:?}");
        assert!(
            stderr.starts_with("error[TK1021]: wrong.toml:2:1 unknown setting server.adr\n"),
            "{stderr}"
        );
        assert!(
            stderr.contains("error[TK1022]: wrong.toml:5:1 log.level must be one of"),
            "{stderr}"
        );
    }

    let (code, _, stderr) = output(TINYKV, dir.path(), &["dev", "--schedulers", "8"]);
    assert_eq!(code, 3, "{stderr}");
    let (code, _, stderr) = output(SCHEDULER, dir.path(), &["-L", "info", "word"]);
    assert_eq!(code, 2, "{stderr}");
}

#[test]
fn sample_config_is_valid() {
    let dir = tempfile::tempdir().unwrap();
    let (code, sample, _) = output(TINYKV, dir.path(), &["config", "sample"]);
    assert_eq!(code, 0);
    std::fs::write(dir.path().join("sample.toml"), sample).unwrap();
    let (code, stdout, stderr) = output(TINYKV, dir.path(), &["config", "check", "sample.toml"]);
    assert_eq!((code, stderr.as_str()), (0, ""));
    assert_eq!(stdout, "sample.toml: valid, 0 settings, 0 warnings\n");
}

#[test]
fn service_survives_sighup() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["start", "--memory", "--roles", "scheduler", "--scheduler-addr", "127.0.0.1:0"];
    let (mut process, ready) = Running::start(TINYKV, dir.path(), &args);

    process.signal(Signal::HUP);
    process.wait_for("tinykv config set");

    let get = ["config", "get", "-e", ready["scheduler"].as_str().unwrap()];
    assert_eq!(output(TINYKV, dir.path(), &get).0, 0);
    process.stop();
}

#[test]
fn config_show_prints_origins() {
    let dir = tempfile::tempdir().unwrap();
    let run = command(TINYKV, dir.path())
        .env("TINYKV_LOG__FORMAT", "json")
        .args(["config", "show", "--origin", "--local", "-o", "plain"])
        .args(["--config", "storage.api=v2"])
        .output()
        .unwrap();
    let stdout = String::from_utf8(run.stdout).unwrap();
    assert!(stdout.contains("log.format\tjson\tenv TINYKV_LOG__FORMAT\n"), "{stdout}");
    assert!(stdout.contains("storage.api\tv2\tflag --config storage.api=v2\n"), "{stdout}");
}

#[test]
fn version_names_the_commit() {
    let version = |format| output(TINYKV, Path::new("."), &["version", "-o", format]).1;
    let json: serde_json::Value = serde_json::from_str(&version("json")).unwrap();

    assert_eq!(json["commit"], env!("GIT_COMMIT"));
    assert!(version("table").contains(concat!("\ncommit    ", env!("GIT_COMMIT"), "\n")));
    assert_eq!(version("plain"), concat!(env!("CARGO_PKG_VERSION"), "\n"));
}

#[test]
fn all_formats_name_the_default_engine_alike() {
    for setting in ["storage.engine=lsm", "storage.engine=fjall"] {
        let show = |format| {
            output(TINYKV, Path::new("."), &["config", "show", "--config", setting, "-o", format]).1
        };

        assert!(show("table").contains(" lsm\n"));
        assert!(show("plain").contains("storage.engine\tlsm\n"));
        assert!(show("json").contains(r#""engine":"lsm""#));
    }
}

//! Tests for the startup messages and the ready file. They do not start a server.

use types::ClusterId;

use super::*;

fn ready(scheduler: bool, store: bool) -> Ready {
    let at = |is_on: bool, addr: &str| is_on.then(|| addr.parse().unwrap());
    Ready {
        cluster_id: ClusterId(7_312_099),
        scheduler: at(scheduler, "127.0.0.1:2379"),
        schedulers: at(scheduler, "127.0.0.1:2379").into_iter().collect(),
        stores: at(store, "0.0.0.0:20160").into_iter().collect(),
        store_addresses: store.then(|| "10.0.0.5:20160".to_owned()).into_iter().collect(),
        statuses: at(store, "127.0.0.1:20180").into_iter().collect(),
    }
}

fn launch(config: Config) -> Launch {
    let loaded = Loaded { config, origins: Default::default(), warnings: Vec::new() };
    Launch {
        loaded,
        roles: Roles::ALL,
        ready_file: None,
        is_bare: false,
        print_ready: false,
        interactive: true,
        color: false,
        flags: FlagNames {
            scheduler_addr: "--scheduler-addr",
            store_addr: "--addr",
            status_addr: "--status-addr",
        },
    }
}

#[test]
fn ready_file_contains_advertised_addresses() {
    let mut config = Config::default();
    let json: serde_json::Value =
        serde_json::from_str(&Addresses::new(&config, &ready(true, true)).to_json()).unwrap();
    assert_eq!(json["format"], 1);
    assert_eq!(json["scheduler"], "127.0.0.1:2379");
    assert_eq!(json["schedulers"], serde_json::json!(["127.0.0.1:2379"]));
    assert_eq!(json["stores"], serde_json::json!(["10.0.0.5:20160"]));
    assert_eq!(json["status"], serde_json::json!(["127.0.0.1:20180"]));

    config.scheduler.endpoints = vec!["10.0.0.1:2379".to_owned(), "10.0.0.2:2379".to_owned()];
    let store_only: serde_json::Value =
        serde_json::from_str(&Addresses::new(&config, &ready(false, true)).to_json()).unwrap();
    assert_eq!(store_only["scheduler"], "10.0.0.1:2379");
    assert_eq!(store_only["schedulers"].as_array().unwrap().len(), 2);
    let scheduler = Addresses::new(&config, &ready(true, false));
    assert!(scheduler.stores.is_empty() && scheduler.status.is_empty());
}

#[test]
fn ready_file_names_the_dashboard_if_this_process_serves_it() {
    let url = |ready: &Ready, change: fn(&mut Config)| {
        let mut config = Config::default();
        change(&mut config);
        let json: serde_json::Value =
            serde_json::from_str(&Addresses::new(&config, ready).to_json()).unwrap();
        json.get("dashboard").map(|url| url.as_str().unwrap().to_owned())
    };
    let both = ready(true, true);
    assert_eq!(url(&both, |_| ()).unwrap(), "http://127.0.0.1:2379/dashboard");
    let with_tls = url(&both, |config| config.security.ca_path = "ca.pem".into());
    assert_eq!(with_tls.unwrap(), "https://127.0.0.1:2379/dashboard");
    assert_eq!(url(&both, |config| config.http.dashboard = false), None);
    assert_eq!(url(&ready(false, true), |_| ()), None);

    let wildcard = Ready { scheduler: "0.0.0.0:2379".parse().ok(), ..both };
    let local = url(&wildcard, |config| config.scheduler.advertise_addr = "pd:2379".to_owned());
    assert_eq!(local.unwrap(), "http://127.0.0.1:2379/dashboard");
    let remote = url(&wildcard, |config| {
        config.scheduler.advertise_addr = "pd:2379".to_owned();
        config.http.allow_remote = true;
    });
    assert_eq!(remote.unwrap(), "http://pd:2379/dashboard");
}

#[test]
fn ready_file_is_written_atomically_and_removed_when_stale() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ready.json");
    remove_stale(&path).unwrap();
    write_ready_file(&path, "{}\n").unwrap();
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "{}\n");
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        1,
        "no temporary file should remain"
    );
    remove_stale(&path).unwrap();
    assert!(!path.exists());

    let error = write_ready_file(&dir.path().join("missing/ready.json"), "{}").unwrap_err();
    assert_eq!(error.exit(), Exit::Config);
}

#[test]
fn banner_shows_addresses_and_example_command() {
    let config = Config::default();
    let addresses = Addresses::new(&config, &ready(true, true));
    let banner = |data, addresses, memory_used: Option<u64>| {
        Banner {
            version: "0.1.0",
            cluster_id: 7_312_099,
            data,
            addresses,
            scheme: "http",
            memory_limit: 256 << 20,
            memory_used,
            elapsed: Duration::from_millis(137),
        }
        .to_string()
    };
    insta::assert_snapshot!(banner(Some(Path::new("./tinykv-data")), &addresses, Some(38 << 20)), @r"
    tinykv 0.1.0 · dev cluster 7312099 · data in ./tinykv-data (use --memory for a throwaway cluster)

      scheduler  127.0.0.1:2379     PD endpoint for TiKV clients
      dashboard  http://127.0.0.1:2379/dashboard
      store      10.0.0.5:20160
      status     http://127.0.0.1:20180/metrics
      memory     256 MiB limit · 38.0 MiB used

    ready in 0.14 s — try:  tinykv put hello world && tinykv get hello
    Press Ctrl-C to shut down gracefully, or twice to exit immediately.
    ");
    let elsewhere = Addresses {
        scheduler: Some("127.0.0.1:41001".to_owned()),
        schedulers: vec!["127.0.0.1:41001".to_owned()],
        stores: vec!["127.0.0.1:41002".to_owned()],
        status: Vec::new(),
        dashboard: None,
    };
    insta::assert_snapshot!(banner(None, &elsewhere, None), @r"
    tinykv 0.1.0 · dev cluster 7312099 · data in memory, lost on exit

      scheduler  127.0.0.1:41001    PD endpoint for TiKV clients
      store      127.0.0.1:41002
      memory     256 MiB limit

    ready in 0.14 s — try:  tinykv put hello world -e 127.0.0.1:41001 && tinykv get hello -e 127.0.0.1:41001
    Press Ctrl-C to shut down gracefully, or twice to exit immediately.
    ");
}

#[test]
fn low_file_limit_warns_and_minimum_fails() {
    let check = |before, after| {
        check_file_limit(before, after).map(|warning| warning.map(|problem| problem.message))
    };
    assert_eq!(check(Some(1024), Some(1_048_576)).unwrap(), None);
    assert_eq!(check(Some(1024), None).unwrap(), None);
    assert_eq!(
        check(Some(256), Some(1024)).unwrap().unwrap(),
        "the open-file limit was raised from 256 to 1024 (the hard limit)"
    );
    assert_eq!(
        check(Some(256), Some(256)).unwrap().unwrap(),
        "the open-file limit is 256 (the hard limit)"
    );
    assert_eq!(check(Some(255), Some(255)).unwrap_err().code(), Some(Code::LowFileLimit));
}

#[test]
fn port_in_use_error_names_owner_and_flag() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let mut config = Config::default();
    config.server.addr = addr.clone();
    let error = StartError::new(
        Code::AddressInUse,
        format!("cannot listen on {addr}: Address already in use"),
    );
    let text = explain_start(&launch(config), &error).to_text(output::Style::Plain);
    let first = text.lines().next().unwrap();
    assert!(first.starts_with(&format!(
        "error[TK1004]: cannot listen on {addr}: in use by pid {} (",
        std::process::id()
    )));
    assert!(text.contains("--addr 127.0.0.1:0, or run tinykv status"), "{text}");

    assert!(mentions_address("cannot listen on 127.0.0.1:2379: taken", "127.0.0.1:2379"));
    assert!(!mentions_address("cannot listen on 127.0.0.1:23790: taken", "127.0.0.1:2379"));
    assert!(!mentions_address("anything", ""));
}

#[test]
fn messages_never_mix_with_structured_logs() {
    let output_mode = |change: fn(&mut Launch)| {
        let mut launch = launch(Config::default());
        change(&mut launch);
        (launch.prints_messages(), launch.logs_to_console())
    };
    assert_eq!(output_mode(|_| ()), (true, true));
    assert_eq!(output_mode(|launch| launch.interactive = false), (false, false));
    assert_eq!(
        output_mode(|launch| launch.loaded.config.log.format = LogFormat::Json),
        (false, false)
    );
    let to_file = output_mode(|launch| {
        launch.loaded.config.log.format = LogFormat::Json;
        launch.loaded.config.log.file = PathBuf::from("tinykv.log");
    });
    assert_eq!(to_file, (true, false));
}

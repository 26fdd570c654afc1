//! End-to-end tests of configuration loading: precedence, origins, error messages and TiKV and PD
//! compatibility.

use types::Code;

use super::*;

fn with_file(text: &str) -> Sources {
    Sources {
        file: Some(File { name: PathBuf::from("tinykv.toml"), text: text.to_owned() }),
        ..Sources::new(Base::Dev)
    }
}

fn errors_of(text: &str) -> String {
    report(&load(with_file(text)).unwrap_err().problems)
}

/// Formats the code, location, message and remedy of each problem, one problem per line.
fn report(problems: &[Problem]) -> String {
    let lines: Vec<String> = problems
        .iter()
        .map(|problem| format!("{}: {problem} / {}", problem.code, problem.remedy()))
        .collect();
    lines.join("\n")
}

#[test]
fn later_sources_override_and_origins_are_tracked() {
    let loaded = load(Sources {
        environment: vec![
            ("PATH".to_owned(), "/bin".to_owned()),
            ("TINYKV_ENDPOINTS".to_owned(), "10.0.0.9:2379".to_owned()),
            ("TINYKV_LOG__LEVEL".to_owned(), "warn".to_owned()),
            ("TINYKV_RAFTSTORE__PD_HEARTBEAT_TICK_INTERVAL".to_owned(), "30s".to_owned()),
        ],
        settings: vec!["log.level=debug".to_owned(), "memory.limit=96MB".to_owned()],
        flags: vec![Flag::new("--addr", "server.addr", "127.0.0.1:0")],
        ..with_file(
            "[server]\naddr = \"127.0.0.1:1\"\n\n[log]\nlevel = \"error\"\nformat = \"json\"\n",
        )
    })
    .unwrap();

    assert_eq!(loaded.config.server.addr, "127.0.0.1:0");
    assert_eq!(loaded.config.log.level, LogLevel::Debug);
    assert_eq!(loaded.config.log.format, LogFormat::Json);
    assert_eq!(loaded.config.memory.limit, ByteSize::mib(96));
    assert_eq!(loaded.config.raftstore.pd_heartbeat_tick_interval, Duration::from_secs(30));

    let origin = |setting| loaded.origin(setting).to_string();
    assert_eq!(origin("server.addr"), "flag --addr");
    assert_eq!(origin("log.level"), "flag --config log.level=debug");
    assert_eq!(origin("log.format"), "file tinykv.toml:6");
    assert_eq!(
        origin("raftstore.pd-heartbeat-tick-interval"),
        "env TINYKV_RAFTSTORE__PD_HEARTBEAT_TICK_INTERVAL"
    );
    assert_eq!(origin("storage.api"), "default");
    assert_eq!(loaded.warnings, []);
    assert_eq!(loaded.rows().count(), SETTINGS.len());
}

#[test]
fn accepts_all_table_and_value_syntaxes() {
    for text in [
        "[server]\n\
         status-addr = \"127.0.0.1:9\"\n\
         [node]\n\
         labels = { zone = \"a\", host = \"h\" }\n",
        "server.status-addr = \"127.0.0.1:9\"\n[node.labels]\nzone = \"a\"\nhost = \"h\"\n",
        "server = { status-addr = \"127.0.0.1:9\" }\n\
         node.labels.zone = \"a\"\n\
         node.labels.host = \"h\"\n",
    ] {
        let config = load(with_file(text)).unwrap().config;
        assert_eq!(config.server.status_addr, "127.0.0.1:9");
        assert_eq!(config.node.labels.len(), 2);
        assert_eq!(config.node.labels["zone"], "a");
    }

    let flags = Sources {
        settings: vec![
            "node.labels=zone=a,host=h".to_owned(),
            "scheduler.endpoints=a:1, http://b:2/".to_owned(),
            "server.addr= http://0.0.0.0:7".to_owned(),
            "storage.ttl-check-poll-interval=90s".to_owned(),
        ],
        ..Sources::new(Base::Dev)
    };
    let config = load(flags).unwrap().config;
    assert_eq!(config.node.labels["host"], "h");
    assert_eq!(config.scheduler.endpoints, ["a:1", "b:2"]);
    assert_eq!(config.server.addr, "0.0.0.0:7");
    assert_eq!(config.storage.ttl_check_poll_interval, Duration::from_secs(90));
}

#[test]
fn duration_needs_a_unit_in_files_and_flags() {
    let flag = Sources { settings: vec!["gc.life-time=7".into()], ..Sources::new(Base::Dev) };
    for sources in [flag, with_file("[gc]\nlife-time = 7\n"), with_file("gc.life-time = 1.5\n")] {
        let error = load(sources).unwrap_err();
        assert!(error.problems[0].message.contains("needs a unit"), "{error:?}");
    }
    assert!(load(with_file("gc.life-time = 0\n")).unwrap().config.gc.life_time.is_zero());
}

#[test]
fn reports_all_problems_with_locations() {
    let text = "\
[server]
adr = \"127.0.0.1:20160\"
status-addr = \"20180\"
grpc-concurrency = -1

[memory]
limit = \"lots\"

[storage]
api = \"v3\"
sync = true
ttl-check-poll-interval = \"soon\"

[nonsense]
x = 1
";
    insta::assert_snapshot!(errors_of(text), @r#"
    TK1021: tinykv.toml:2:1 unknown setting server.adr / server.addr
    TK1022: tinykv.toml:3:1 server.status-addr must be HOST:PORT, got "20180" / run `tinykv config sample` to see the description and default of each setting
    TK1022: tinykv.toml:4:1 server.grpc-concurrency must be a non-negative integer, got -1 / run `tinykv config sample` to see the description and default of each setting
    TK1022: tinykv.toml:7:1 memory.limit is invalid: "lots" is not a size: write a number and a unit, such as 256MiB / run `tinykv config sample` to see the description and default of each setting
    TK1022: tinykv.toml:10:1 storage.api must be one of v1, v1ttl, v2, got "v3" / run `tinykv config sample` to see the description and default of each setting
    TK1022: tinykv.toml:11:1 storage.sync must be one of always, os, got a boolean / run `tinykv config sample` to see the description and default of each setting
    TK1022: tinykv.toml:12:1 storage.ttl-check-poll-interval is invalid: "soon" is not a duration: write a number and a unit, such as 90s or 1h30m / run `tinykv config sample` to see the description and default of each setting
    TK1021: tinykv.toml:15:1 unknown setting nonsense.x / run `tinykv config sample` to list all settings
    "#);
}

#[test]
fn errors_name_the_flag_or_variable() {
    let error = load(Sources {
        environment: vec![("TINYKV_SERVER__ADR".to_owned(), "x".to_owned())],
        settings: vec!["log.level=loud".to_owned(), "no-value".to_owned()],
        flags: vec![Flag::new("--addr", "server.addr", "20160")],
        ..Sources::new(Base::Dev)
    })
    .unwrap_err();
    insta::assert_snapshot!(report(&error.problems), @r#"
    TK1021: TINYKV_SERVER__ADR: unknown setting server.adr / server.addr
    TK1022: --config log.level=loud: log.level must be one of trace, debug, info, warn, error, off, got "loud" / run `tinykv config sample` to see the description and default of each setting
    TK1022: --config no-value: expected KEY=VALUE / --config server.addr=127.0.0.1:20160
    TK1022: --addr: server.addr must be HOST:PORT, got "20160" / run `tinykv config sample` to see the description and default of each setting
    "#);
    assert_eq!(error.code(), Code::UnknownSetting);
}

#[test]
fn log_level_variable_has_lowest_precedence() {
    let level = |environment: &[(&str, &str)]| {
        let environment = environment
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        load(Sources { environment, ..Sources::new(Base::Dev) }).unwrap().config.log.level
    };
    assert_eq!(level(&[]), LogLevel::Warn);
    assert_eq!(level(&[("LOG_LEVEL", "Warning")]), LogLevel::Warn);
    assert_eq!(level(&[("LOG_LEVEL", "fatal")]), LogLevel::Error);
    assert_eq!(level(&[("TINYKV_LOG__LEVEL", "debug"), ("LOG_LEVEL", "info")]), LogLevel::Debug);
}

#[test]
fn reports_every_toml_syntax_error() {
    insta::assert_snapshot!(errors_of("[server\naddr = \"x\"\n\n[log]\nlevel = \nformat = \"json\"\nformat = \"text\"\n"), @r"
    TK1022: tinykv.toml:1:8 unclosed table, expected `]` / run `tinykv config sample` to see a valid configuration file
    TK1022: tinykv.toml:5:9 string values must be quoted, expected literal string / run `tinykv config sample` to see a valid configuration file
    TK1022: tinykv.toml:7:1 duplicate key / run `tinykv config sample` to see a valid configuration file
    ");
}

#[test]
fn suggestions_name_the_nearest_setting() {
    let nearest = |name: &str| {
        let sources = Sources { settings: vec![format!("{name}=x")], ..Sources::new(Base::Dev) };
        load(sources).unwrap_err().problems.remove(0).remedy
    };
    assert_eq!(nearest("server.adr").as_deref(), Some("server.addr"));
    assert_eq!(nearest("sever.addr").as_deref(), Some("server.addr"));
    assert_eq!(nearest("log.levle").as_deref(), Some("log.level"));
    assert_eq!(nearest("data_dir").as_deref(), Some("node.data-dir"));
    assert_eq!(nearest("status-addr").as_deref(), Some("server.status-addr"));
    assert_eq!(
        nearest("raftstore.pd-heartbeat-tick-intervall").as_deref(),
        Some("raftstore.pd-heartbeat-tick-interval")
    );
    assert_eq!(nearest("something.else.entirely"), None);
}

#[test]
fn tikv_config_loads_with_grouped_warnings() {
    let text = "\
log-level = \"warn\"
slow-log-file = \"slow.log\"
memory-usage-limit = \"1GB\"
[log.file]
filename = \"tikv.log\"
max-size = 300
[server]
addr = \"127.0.0.1:20160\"
grpc-concurrency = 4
grpc-compression-type = \"none\"
labels = { zone = \"z\" }
[storage]
data-dir = \"/data\"
engine = \"raft-kv\"
api-version = 2
enable-ttl = true
scheduler-worker-pool-size = 4
[storage.block-cache]
capacity = \"1GB\"
[pd]
endpoints = [\"http://10.0.0.1:2379\", \"10.0.0.2:2379\"]
[raftstore]
pd-heartbeat-tick-interval = \"20s\"
store-pool-size = 2
apply-pool-size = 2
[rocksdb.defaultcf]
block-size = \"64KB\"
max-write-buffer-number = 5
[security]
ca-path = \"\"
cert-path = \"\"
redact-info-log = \"marker\"
";

    let loaded = load(with_file(text)).unwrap();
    let config = &loaded.config;
    assert!(config.security.redact_info_log);
    assert_eq!(config.log.level, LogLevel::Warn);
    assert_eq!(config.log.file, PathBuf::from("tikv.log"));
    assert_eq!(config.log.max_size, ByteSize::mib(300));
    assert_eq!(config.memory.limit, ByteSize::gib(1));
    assert_eq!(config.server.grpc_concurrency, 4);
    assert_eq!(config.node.labels["zone"], "z");
    assert_eq!(config.node.data_dir, PathBuf::from("/data"));
    assert_eq!(config.storage.api, ApiMode::V2);
    assert_eq!(config.scheduler.endpoints, ["10.0.0.1:2379", "10.0.0.2:2379"]);
    assert_eq!(config.raftstore.pd_heartbeat_tick_interval, Duration::from_secs(20));
    assert_eq!(loaded.origin("node.data-dir").to_string(), "file tinykv.toml:13");
    insta::assert_snapshot!(report(&loaded.warnings), @r"
    TK1024: tinykv.toml:2:1 slow-log-file has no effect in tinykv / remove the TiKV or PD settings; `tinykv config sample` lists the supported ones
    TK1024: tinykv.toml:10:1 server.grpc-compression-type has no effect in tinykv / remove the TiKV or PD settings; `tinykv config sample` lists the supported ones
    TK1024: tinykv.toml:14:1 storage.engine has no effect in tinykv: the supported engines are lsm and memory / remove the setting or ignore this warning; `tinykv config sample` lists the supported settings
    TK1024: tinykv.toml:17:1 2 settings in [storage] have no effect in tinykv, starting with storage.scheduler-worker-pool-size / remove the TiKV or PD settings; `tinykv config sample` lists the supported ones
    TK1024: tinykv.toml:24:1 2 settings in [raftstore] have no effect in tinykv, starting with raftstore.store-pool-size / remove the TiKV or PD settings; `tinykv config sample` lists the supported ones
    TK1024: tinykv.toml:27:1 2 settings in [rocksdb] have no effect in tinykv, starting with rocksdb.defaultcf.block-size / remove the TiKV or PD settings; `tinykv config sample` lists the supported ones
    ");
}

#[test]
fn accepts_settings_from_any_tikv_or_pd_release() {
    for text in [
        "namespace-classifier = \"table\"\n",
        "[keyspaces]\npre-alloc = [\"a\"]\n",
        "[server]\nnotify-capacity = 40960\nmessages-per-tick = 4096\n",
        "[server]\n\
         request-batch-enable-cross-command = true\n\
         request-batch-wait-duration = \"1ms\"\n",
        "[rocksdb]\nof-a-later-release = 1\n",
    ] {
        let loaded = load(with_file(text)).unwrap();
        assert_eq!(loaded.warnings.len(), 1, "{text}: {}", report(&loaded.warnings));
    }

    for text in [
        "memory-usage-limit = \"0B\"\n",
        "memory-usage-limit = 0\n",
        "[log]\nlevel = \"\"\nformat = \"\"\n",
        "[replication]\nmax-replicas = 0\n[schedule]\nmax-store-down-time = \"0s\"\n",
        "name = \"\"\ndata-dir = \"\"\nclient-urls = \"\"\njoin = \"\"\ninitial-cluster = \"\"\n",
        "[pd]\nendpoints = []\n",
        "[storage]\nenable-ttl = false\n",
    ] {
        assert_eq!(load(with_file(text)).unwrap().config, load(with_file("")).unwrap().config);
    }

    assert!(
        load(with_file("[server]\nof-a-later-release = 1\n")).is_err(),
        "unknown names in [server] should be rejected"
    );
}

#[test]
fn enable_ttl_maps_to_api_mode() {
    for (text, api) in [
        ("enable-ttl = true\n", ApiMode::V1Ttl),
        ("enable-ttl = true\napi-version = 1\n", ApiMode::V1Ttl),
        ("api-version = 2\nenable-ttl = true\n", ApiMode::V2),
        ("api-version = 1\nenable-ttl = false\n", ApiMode::V1),
    ] {
        let loaded = load(with_file(&format!("[storage]\n{text}"))).unwrap();
        assert_eq!((loaded.config.storage.api, loaded.warnings.len()), (api, 0), "{text}");
    }
}

#[test]
fn accepts_zero_values_from_tikv_and_pd() {
    let text = "schedule.low-space-ratio = 0.0\n[raftstore]\nraft-log-gc-tick-interval = \"0s\"\n\
                split-region-check-tick-interval = \"0s\"\n";
    let loaded = load(with_file(text)).unwrap();
    let mut expected = load(with_file("")).unwrap().config;
    expected.raftstore.split_region_check_tick_interval = Duration::ZERO;
    assert_eq!(loaded.config, expected);
    let [warning] = &loaded.warnings[..] else { panic!("{:?}", loaded.warnings) };
    assert!(warning.message.ends_with("cannot be disabled"), "{warning}");
}

#[test]
fn derives_unset_limits_from_related_settings() {
    let regions = |text: &str| {
        let loaded = load(with_file(&format!("[coprocessor]\n{text}"))).unwrap();
        loaded.config.coprocessor
    };
    let split = regions("region-split-size = \"256MB\"\nregion-split-keys = 100\n");
    assert_eq!((split.region_max_size, split.region_max_keys), (ByteSize::mib(384), 150));
    let max = regions("region-max-size = \"30MB\"\nregion-max-keys = 30\n");
    assert_eq!((max.region_split_size, max.region_split_keys), (ByteSize::mib(20), 20));
    let large = regions("region-split-size = \"256MB\"\n");
    assert_eq!((large.region_split_keys, large.region_max_keys), (2_560_000, 3_840_000));
    let old = load(with_file("[raftstore]\nregion-split-size = \"32MB\"\n")).unwrap();
    assert_eq!(old.config.coprocessor.region_max_size, ByteSize::mib(48));
    let origin = old.origin("coprocessor.region-max-size").to_string();
    assert_eq!(origin, "detected: 1.5 times coprocessor.region-split-size");
    let slow = load(with_file("raftstore.raft-heartbeat-ticks = 10\n")).unwrap();
    assert_eq!(slow.config.raftstore.raft_election_timeout_ticks, 40);
    let rare = load(with_file("raftstore.pd-heartbeat-tick-interval = \"1h\"\n")).unwrap();
    assert_eq!(rare.config.raftstore.pd_heartbeat_tick_interval.as_secs(), 60);
}

#[test]
fn decodes_by_bom_and_rejects_other_encodings() {
    let text = "[log]\nlevel = \"warn\" # für später\n";
    let units = |mark: [u8; 2], bytes: fn(u16) -> [u8; 2]| {
        [mark.to_vec(), text.encode_utf16().flat_map(bytes).collect()].concat()
    };

    for bytes in [
        text.as_bytes().to_vec(),
        [b"\xef\xbb\xbf", text.as_bytes()].concat(),
        units([0xff, 0xfe], u16::to_le_bytes),
        units([0xfe, 0xff], u16::to_be_bytes),
    ] {
        assert_eq!(File::decode("f", &bytes).unwrap().text, text);
    }

    let latin_1: Vec<u8> = text.chars().map(|c| u8::try_from(u32::from(c)).unwrap()).collect();
    let problem = File::decode("f", &latin_1).unwrap_err();
    assert_eq!(problem.to_string(), "f:2:19 the file is not valid UTF-8 or UTF-16 text");
    assert_eq!(problem.remedy(), "save the file as UTF-8");

    // Without its mark, UTF-16 of ASCII text is valid UTF-8, but its NUL bytes are not valid TOML.
    let unmarked: Vec<u8> = "[log]\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let file = File::decode("f", &unmarked).unwrap();
    assert!(errors_of(&file.text).contains("tinykv.toml:1:"));
}

#[test]
fn course_and_pd_configs_load() {
    let text = "\
name = \"pd-1\"
data-dir = \"/pd\"
client-urls = \"http://127.0.0.1:1234\"
peer-urls = \"http://127.0.0.1:2380\"
initial-cluster = \"pd=http://127.0.0.1:2380\"
lease = 3
tso-save-interval = \"3s\"
[log]
level = \"debug\"
format = \"console\"
[schedule]
max-store-down-time = \"1h\"
leader-schedule-limit = 4
[[schedule.schedulers]]
type = \"balance-region\"
[replication]
max-replicas = 5
location-labels = []
";

    let loaded = load(with_file(text)).unwrap();
    assert_eq!(loaded.config.node.name, "pd-1");
    assert_eq!(loaded.config.scheduler.addr, "127.0.0.1:1234");
    assert_eq!(loaded.config.schedule.max_store_down_time, Duration::from_secs(3600));
    assert_eq!(loaded.origin("schedule.leader-schedule-limit").to_string(), "file tinykv.toml:13");
    assert_eq!(loaded.config.replication.max_replicas, 5);
    assert_eq!(loaded.warnings.len(), 2, "{}", report(&loaded.warnings));
    assert!(loaded.warnings.iter().all(|warning| warning.code == Code::IgnoredSetting));
}

#[test]
fn rejects_settings_that_are_unsafe_to_ignore() {
    let text = "\
initial-cluster = \"a=http://10.0.0.1:2380,b=http://10.0.0.2:2380\"
[security]
cert-allowed-cn = [\"store\"]
cert = \"a.pem\"
";
    insta::assert_snapshot!(errors_of(text), @r"
    TK1023: tinykv.toml:1:1 initial-cluster lists peer URLs, which tinykv schedulers do not have / list the members' client-urls in scheduler.initial-cluster
    TK1023: tinykv.toml:4:1 security.cert is not supported and would not enable TLS / set security.ca-path, cert-path and key-path instead
    ");
    assert!(
        load(with_file(text))
            .unwrap_err()
            .problems
            .iter()
            .all(|problem| problem.code == Code::NotAvailableYet)
    );

    let names = "[security]\ncert-allowed-cn = [\"store\"]\ncacert-path = \"\"\n";
    let loaded = load(with_file(names)).unwrap();
    assert_eq!(loaded.warnings.len(), 1, "cert-allowed-cn should only warn without TLS");
    let names = names.replace("\"\"", "\"ca.pem\"\ncert-path = \"c.pem\"\nkey-path = \"k.pem\"");
    insta::assert_snapshot!(errors_of(&names), @r#"TK1023: tinykv.toml:2:1 security.cert-allowed-cn is not supported, use security.roles-path instead / add the line "NAME" = "peer" to the roles file for each allowed name"#);

    let encrypted = "[security.encryption]\ndata-encryption-method = \"aes256-ctr\"\n";
    insta::assert_snapshot!(errors_of(encrypted), @"TK1023: tinykv.toml:2:1 security.encryption.data-encryption-method is set, but there is no key file / create one with `tinykv key new FILE`, and set security.encryption.key-file");
    load(with_file(&encrypted.replace("aes256-ctr", "plaintext"))).unwrap();
}

#[test]
fn unsupported_placement_settings_accept_only_their_defaults() {
    for (name, default, enabled) in [
        ("label-property.reject-leader", "[]", "[{ key = 'zone', value = 'a' }]"),
        ("replication.strictly-match-label", "false", "true"),
        ("replication-mode.replication-mode", "'majority'", "'dr-auto-sync'"),
    ] {
        load(with_file(&format!("{name} = {default}"))).unwrap();
        let errors = errors_of(&format!("{name} = {enabled}"));
        assert!(errors.contains("TK1023") && errors.contains(name), "{errors}");
    }
}

#[test]
fn rocksdb_is_rejected_with_the_step_that_converts_its_data() {
    insta::assert_snapshot!(errors_of("storage.engine = 'RocksDB'"), @"TK1023: tinykv.toml:1:9 storage.engine is rocksdb, but the supported engines are lsm and memory / remove the setting; to convert existing RocksDB data to lsm, then start a binary that was built with `--features rocksdb`");

    let loaded = load(with_file("rocksdb.rate-bytes-per-sec = '1GB'")).unwrap();
    assert!(report(&loaded.warnings).contains("rocksdb.rate-bytes-per-sec has no effect"));
}

#[test]
fn fjall_is_another_name_for_lsm() {
    let loaded = load(with_file("storage.engine = 'fjall'")).unwrap();
    assert_eq!(loaded.config.storage.engine.name(), "lsm");
    assert_eq!(loaded.warnings, []);
}

#[test]
fn leftover_kms_settings_only_warn_while_encryption_is_off() {
    let loaded = load(with_file("[security.encryption.master-key]\ntype = \"kms\"\n")).unwrap();
    assert!(report(&loaded.warnings).contains("no KMS client"));
}

#[test]
fn accepts_the_file_based_master_keys_of_tikv() {
    let text = "[security.encryption]\ndata-encryption-method = \"aes256-ctr\"\n\
                [security.encryption.master-key]\ntype = \"file\"\npath = \"/new\"\n\
                [security.encryption.previous-master-key]\ntype = \"file\"\npath = \"/old\"\n";
    let security = load(with_file(text)).unwrap().config.security;
    assert_eq!(security.encryption_key_file, PathBuf::from("/new"));
    assert_eq!(security.encryption_previous_key_file, PathBuf::from("/old"));
    assert!(security.redacts_keys());

    assert!(errors_of(&text.replacen("\"file\"", "\"kms\"", 1)).contains("no KMS client"));
    assert!(errors_of(&text.replace("/new", "")).contains("requires security.encryption.key-file"));
}

#[test]
fn server_requires_all_tls_files_or_none() {
    let none = "client-urls = \"https://127.0.0.1:2379\"\n[security]\nroles-path = \"r\"\n";
    insta::assert_snapshot!(errors_of(none), @r"
    TK1022: tinykv.toml:1:1 scheduler.addr is https://127.0.0.1:2379, which requires TLS, but no certificates are configured / set security.ca-path, cert-path and key-path, or use http://
    TK1022: tinykv.toml:3:1 security.roles-path requires TLS, but no certificates are configured / set security.ca-path, cert-path and key-path
    ");
    let some = "client-urls = \"https://127.0.0.1:2379\"\n[security]\ncacert-path = \"ca.pem\"\n";
    insta::assert_snapshot!(errors_of(some), @r"
    TK1022: security.cert-path is required because security.ca-path is set / run `tinykv cert --help` to see how to create the three files
    TK1022: security.key-path is required because security.ca-path is set / run `tinykv cert --help` to see how to create the three files
    ");
    let all = format!("{some}cert-path = \"a.pem\"\nkey-path = \"a-key.pem\"\n");
    let config = load(with_file(&all)).unwrap().config;
    assert_eq!(config.scheduler.addr, "127.0.0.1:2379");
    assert_eq!(config.security.ca_path, PathBuf::from("ca.pem"));
}

#[test]
fn warns_about_plaintext_ports_during_a_migration_to_tls() {
    let open = "[server]\naddr = \"10.0.0.1:20160\"\nstatus-addr = \"10.0.0.1:20180\"\n";
    let tls = "[security]\nca-path = \"ca.pem\"\ncert-path = \"a.pem\"\nkey-path = \"a-key.pem\"\n";
    let warnings = |text: &str| report(&load(with_file(text)).unwrap().warnings);
    insta::assert_snapshot!(warnings(&format!("{open}{tls}accept-plain = true\n")), @r"
    TK1030: tinykv.toml:2:1 10.0.0.1:20160 accepts unauthenticated plaintext connections / remove security.accept-plain once all nodes and clients use TLS
    TK1030: tinykv.toml:3:1 10.0.0.1:20180 accepts unauthenticated plaintext connections / remove security.accept-plain once all nodes and clients use TLS
    ");
    assert_eq!(warnings(&format!("{open}{tls}")), "");
}

#[test]
fn native_name_overrides_alias_in_same_file() {
    for text in [
        "data-dir = \"/theirs\"\n[node]\ndata-dir = \"/ours\"\n",
        "node.data-dir = \"/ours\"\ndata-dir = \"/theirs\"\n",
    ] {
        assert_eq!(load(with_file(text)).unwrap().config.node.data_dir, PathBuf::from("/ours"));
    }
}

#[test]
fn wildcard_is_rejected_for_advertise_and_resolved_for_listen() {
    let machine = Machine { address: Some([10, 0, 0, 5].into()), ..Machine::default() };
    let sources = |text: &str| Sources { machine: machine.clone(), ..with_file(text) };

    let error = load(sources("[server]\nadvertise-addr = \"0.0.0.0:20160\"\n")).unwrap_err();
    insta::assert_snapshot!(report(&error.problems), @"TK1031: tinykv.toml:2:1 other nodes cannot dial 0.0.0.0:20160 / --advertise-addr 10.0.0.5:20160 (address of this host)");

    let loaded =
        load(sources("[server]\naddr = \"0.0.0.0:20160\"\n[scheduler]\naddr = \"[::]:0\"\n"))
            .unwrap();
    assert_eq!(loaded.config.scheduler.advertise_addr, "10.0.0.5:0");
    assert_eq!(loaded.config.server.advertise_addr, "", "a store should detect its address later");
    assert_eq!(
        loaded.origin("scheduler.advertise-addr").to_string(),
        "detected: the primary IP address of this machine"
    );

    let standalone = load(with_file("scheduler.addr = \"0.0.0.0:2379\"\n")).unwrap();
    assert_eq!(standalone.config.scheduler.advertise_addr, "127.0.0.1:2379");
}

#[test]
fn address_lists_preserve_ipv6_brackets() {
    for list in [
        "[::1]:1,pd:2,[fd00::3]:3",
        "[::1]:1 pd:2; [FD00:0::3]:3",
        "http://[::1]:1,http://pd:2,http://[fd00::3]:3/",
        "[[::1]:1,pd:2,[fd00::3]:3]",
        "[\"[::1]:1\", 'pd:2', \"[fd00::3]:3\"]",
    ] {
        let settings =
            ["endpoints", "initial-cluster"].map(|key| format!("scheduler.{key}={list}"));
        let sources = Sources { settings: settings.into(), ..Sources::new(Base::Dev) };
        let scheduler = load(sources).unwrap().config.scheduler;
        assert_eq!(scheduler.endpoints, ["[::1]:1", "pd:2", "[fd00::3]:3"], "{list}");
        assert_eq!(scheduler.initial_cluster, scheduler.endpoints, "{list}");
    }

    for wrong in ["[::1]", "::1:2379", "[::x]:2379"] {
        let errors = errors_of(&format!("scheduler.join = '{wrong}'"));
        assert!(errors.contains(&format!("must be HOST:PORT, got \"{wrong}\"")), "{errors}");
    }
}

#[test]
fn ipv6_wildcard_scheduler_advertises_peer_address_family() {
    let advertised = |ipv4: Option<&str>, text: &str| {
        let address = ipv4.map(|ip| ip.parse().unwrap());
        let machine =
            Machine { address, ipv6_address: "fd00::5".parse().ok(), ..Machine::default() };
        load(Sources { machine, ..with_file(text) }).unwrap().config.scheduler.advertise_addr
    };
    let joining = "[scheduler]\naddr = '[::]:1'\njoin = ['[fd00::6]:1']";
    assert_eq!(advertised(Some("10.0.0.5"), joining), "[fd00::5]:1");
    assert_eq!(advertised(None, "scheduler.addr = '[::]:1'"), "[fd00::5]:1");
    assert_eq!(advertised(None, "scheduler.addr = '0.0.0.0:1'"), "127.0.0.1:1");
}

#[test]
fn rejects_conflicting_and_out_of_range_values() {
    let text = "\
[server]
addr = \"127.0.0.1:2379\"
status-addr = \"0.0.0.0:2379\"
[scheduler]
endpoints = [\"0.0.0.0:2379\", \"here\"]
[node]
data-dir = \"\"
[memory]
limit = \"1MB\"
[raftstore]
pd-heartbeat-tick-interval = \"1ms\"
";
    insta::assert_snapshot!(errors_of(text), @r#"
    TK1022: tinykv.toml:2:1 server.addr (127.0.0.1:2379) conflicts with scheduler.addr / give each listener its own port, or use port 0 to pick a free one
    TK1022: tinykv.toml:3:1 server.status-addr (0.0.0.0:2379) conflicts with scheduler.addr / give each listener its own port, or use port 0 to pick a free one
    TK1022: tinykv.toml:5:1 scheduler.endpoints contains 0.0.0.0:2379, which cannot be dialled / run `tinykv config sample` to see the description and default of each setting
    TK1022: tinykv.toml:5:1 scheduler.endpoints must be HOST:PORT, got "here" / run `tinykv config sample` to see the description and default of each setting
    TK1022: tinykv.toml:7:1 node.data-dir is empty / node.data-dir = "./tinykv-data"
    TK1022: tinykv.toml:9:1 memory.limit must be at least 32MiB, got 1MiB / run `tinykv config sample` to see the description and default of each setting
    TK1022: tinykv.toml:11:1 raftstore.pd-heartbeat-tick-interval must be at least 10ms / run `tinykv config sample` to see the description and default of each setting
    "#);

    // Only the listeners that this process runs can conflict.
    let standalone = Sources {
        roles: Roles { scheduler: false, store: true },
        settings: vec!["server.addr=127.0.0.1:2379".to_owned()],
        ..Sources::new(Base::Server)
    };
    assert!(load(standalone).is_ok());

    // Listeners on port 0 never conflict.
    let free = "server.addr = \"127.0.0.1:0\"\n\
         server.status-addr = \"127.0.0.1:0\"\n\
         scheduler.addr = \"127.0.0.1:0\"\n";
    assert!(load(with_file(free)).is_ok());
}

#[test]
fn unsynced_writes_are_allowed_with_a_warning() {
    let loaded = load(with_file("storage.sync = \"os\"\n")).unwrap();
    assert_eq!(loaded.warnings[0].code, Code::UnsyncedWrites);
    assert!(
        load(with_file("storage.sync = \"os\"\nstorage.engine = \"memory\"\n"))
            .unwrap()
            .warnings
            .is_empty()
    );
}

#[test]
fn only_servers_derive_memory_limit_from_machine() {
    let limit = |base, memory| {
        let machine = Machine { memory, ..Machine::default() };
        load(Sources { machine, ..Sources::new(base) }).unwrap()
    };
    assert_eq!(limit(Base::Dev, Some(ByteSize::gib(64))).config.memory.limit, ByteSize::mib(512));
    let server = limit(Base::Server, Some(ByteSize::gib(4)));
    assert_eq!(server.config.memory.limit, ByteSize::gib(1));
    assert_eq!(
        server.origin("memory.limit").to_string(),
        "detected: a quarter of system memory (4GiB), clamped to between 128MiB and 8GiB"
    );
    assert_eq!(limit(Base::Server, Some(ByteSize::gib(64))).config.memory.limit, ByteSize::gib(8));
    assert_eq!(
        limit(Base::Server, Some(ByteSize::mib(100))).config.memory.limit,
        ByteSize::mib(128)
    );
    assert_eq!(limit(Base::Server, None).config.memory.limit, ByteSize::mib(512));
}

#[test]
fn course_defaults_use_host_name_and_ephemeral_status_port() {
    let machine = Machine { hostname: Some("host".to_owned()), ..Machine::default() };
    let config = load(Sources { machine, ..Sources::new(Base::Course) }).unwrap().config;
    assert_eq!(
        (config.node.name.as_str(), config.server.status_addr.as_str()),
        ("pd-host", "127.0.0.1:0")
    );
    assert_eq!(config.log.level, LogLevel::Info);
    // In a cluster with several members, the default name does not use the host name, because
    // members may share a machine.
    for file in ["initial-cluster = [\"h:1\", \"h:2\"]", "join = [\"h:1\"]"] {
        let machine = Machine { hostname: Some("host".to_owned()), ..Machine::default() };
        let sources = with_file(&format!("[scheduler]\n{file}\n"));
        let sources = Sources { machine, base: Base::Course, ..sources };
        assert_eq!(load(sources).unwrap().config.node.name, "tinykv", "{file}");
    }
}

#[test]
fn sample_yields_defaults_commented_or_not() {
    let with_file = |text: &str| Sources { base: Base::Server, ..with_file(text) };
    let sample = sample();
    let off = load(with_file(&sample)).unwrap();
    assert_eq!((&off.config, off.origins.len()), (&Config::default(), 0));

    let switched_on: String = sample
        .lines()
        .map(|line| line.strip_prefix("# ").unwrap_or(line))
        .flat_map(|line| [line, "\n"])
        .collect();
    let on = load(with_file(&switched_on)).unwrap();
    assert_eq!((&on.config, on.origins.len()), (&Config::default(), SETTINGS.len()));
    assert_eq!(on.warnings, []);
    insta::assert_snapshot!("sample", sample);
}

#[test]
fn json_contains_every_setting() {
    let json = Config::default().to_json();
    for setting in SETTINGS {
        let (section, key) = setting.name.split_once('.').unwrap();
        assert!(json[section].get(key).is_some(), "{}", setting.name);
    }
    assert_eq!(json["server"]["addr"], "127.0.0.1:20160");
    assert_eq!(json["scheduler"]["endpoints"][0], "127.0.0.1:2379");
    assert_eq!(json["raftstore"]["pd-heartbeat-tick-interval"], "1m");
}

#[test]
fn setting_names_are_unique_and_match_their_section() {
    let mut names: Vec<&str> = SETTINGS.iter().map(|setting| setting.name).collect();
    for name in &names {
        let (section, key) = name.split_once('.').unwrap();
        let field = section.replace('-', "_");
        assert!(SECTIONS.iter().any(|(known, _)| *known == field), "{name}");
        // A key may contain dots, because TiKV has nested sections.
        assert!(!key.contains('_') && !key.split('.').any(str::is_empty), "{name}");
    }
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), SETTINGS.len());
}

#[test]
fn network_thread_count_is_at_least_one() {
    let mut server = Config::default().server;
    assert_eq!((server.threads(1), server.threads(8)), (1, 4));
    server.grpc_concurrency = 3;
    assert_eq!(server.threads(8), 3);
}

#[test]
fn read_pool_size_and_response_quota_defaults() {
    let mut config = Config::default();
    let threads = |config: &Config| [0, 1, 8].map(|cpus| config.readpool.threads(cpus));
    assert_eq!(threads(&config), [2, 2, 9]);
    config.readpool.max_thread_count = 1;
    assert_eq!(threads(&config), [2, 2, 2]);
    let response_mib = |config: &Config| config.response_memory_quota().0 >> 20;
    assert_eq!(response_mib(&config), 74);
    config.memory.limit = ByteSize::gib(4);
    assert_eq!(response_mib(&config), 760);
    config.server.end_point_memory_quota = ByteSize::mib(1);
    assert_eq!(config.response_memory_quota(), ByteSize::mib(1));
    let file = "[readpool.unified]\nmax-thread-count = 4\n[readpool.storage]\nhigh-concurrency = 4";
    let loaded = load(with_file(file)).unwrap();
    assert_eq!(loaded.config.readpool.max_thread_count, 4);
    assert_eq!(loaded.warnings.len(), 1, "readpool.storage should only cause a warning");
}

#[test]
fn json_api_is_enabled_only_for_dev() {
    let is_enabled = |base| load(Sources::new(base)).unwrap().config.http.data_api;
    assert_eq!([Base::Dev, Base::Server, Base::Course].map(is_enabled), [true, false, false]);
}

#[test]
fn allowed_hosts_must_be_host_names() {
    let file = |host: &str| format!("[http]\nallowed-hosts = [\"{host}\"]\n");
    for host in ["kv.example.com", "kv_1:8080"] {
        assert!(load(with_file(&file(host))).is_ok(), "{host}");
    }
    for host in ["*", "*.example.com", "https://kv.example.com", "http://kv:80", "kv/", ""] {
        assert!(errors_of(&file(host)).contains("is not a host name"), "{host}");
    }
}

#[test]
fn tikv_engine_settings_apply_within_the_memory_limit() {
    let tikv = "[rocksdb]\nmax-background-jobs = 9\n[rocksdb.defaultcf]\n\
                write-buffer-size = '128MB'\ntarget-file-size-base = '16MB'\n";
    let with_limit = |limit| load(with_file(&format!("memory.limit = '{limit}'\n{tikv}"))).unwrap();

    let large = with_limit("8GiB");
    let expected = EngineResources {
        compaction_threads: 9,
        write_buffer: ByteSize::mib(128),
        sst: ByteSize::mib(16),
    };
    assert_eq!(large.config.engine_resources(2), expected);
    assert_eq!(large.warnings, []);

    let warnings = report(&with_limit("128MiB").warnings);
    for expected in [
        "storage.compaction-threads is lowered to 2, the maximum with memory.limit 128MiB",
        "storage.write-buffer-size is lowered to 4",
        "storage.sst-size is lowered to 8",
    ] {
        assert!(warnings.contains(expected), "{warnings}");
    }
}

#[test]
fn invalid_engine_settings_are_rejected() {
    for (line, expected) in [
        ("compression = 'snappy'", "storage.compression must be one of auto, lz4, zstd, none"),
        ("write-buffer-size = 64", "storage.write-buffer-size must be at least 64KiB, got 64B"),
        ("sst-size = '1KiB'", "storage.sst-size must be at least 64KiB, got 1KiB"),
        ("compaction-threads = 257", "storage.compaction-threads must be at most 256, got 257"),
    ] {
        let errors = errors_of(&format!("[storage]\n{line}\n"));
        assert!(errors.contains(expected), "{errors}");
    }
}

#[test]
fn labels_in_a_flag_may_be_an_inline_table() {
    let read = |text: &str| BTreeMap::<String, String>::read(&Input::Text(text.to_owned()));
    assert_eq!(read(r#"{ zone = "a", host = "h" }"#).unwrap(), read("zone=a,host=h").unwrap());
    assert!(read("{ zone = a").unwrap_err().contains("must be a table"));
}

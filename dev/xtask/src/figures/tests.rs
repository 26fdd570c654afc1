//! Plants the faults that the parser, the floors and the page check must find.

use std::collections::BTreeSet;

use serde_json::json;

use super::{floors::Floor, results::Values, *};

fn benchmark(name: &str) -> Benchmark {
    catalog::all(Scale::Full).into_iter().find(|benchmark| benchmark.name == name).unwrap()
}

/// Returns values for the benchmark `serializable`.
fn values(throughput: f64, cpu: f64) -> Values {
    [("Throughput".to_owned(), throughput), ("CPU".to_owned(), cpu)].into()
}

fn record(runs: &[Values]) -> Record {
    Record::new(&benchmark("serializable"), "abc", runs).unwrap()
}

/// Returns a checkout with `results`, whose pages each have an outdated table of `serializable`.
fn checkout(results: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for path in pages::PAGES.map(|path| dir.path().join(path)) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "Before\n<!-- figures: serializable --><!-- end of figures -->\nAfter\n")
            .unwrap();
    }
    fs::write(dir.path().join(RESULTS), results).unwrap();
    dir
}

#[test]
fn report_needs_every_figure() {
    let parse = |cpu: f64| {
        let figures = json!({"serializable.throughput_ratio": 0.5, "serializable.cpu_ratio": cpu});
        let report = json!({"figures": figures});
        tools::parse(&benchmark("serializable"), &format!("progress\n{report:#}\n"))
    };

    assert_eq!(parse(1.9).unwrap(), values(0.5, 1.9));
    assert!(parse(f64::NAN).is_err());
}

#[test]
fn every_figure_has_one_floor_that_can_fail() {
    let benchmarks = catalog::all(Scale::Full);
    for benchmark in &benchmarks {
        for name in benchmark.figures.iter().map(catalog::Figure::name) {
            let (floor, reason) = floors::find(benchmark.name, &name);
            if let Floor::AtLeast(limit) | Floor::AtMost(limit) = floor {
                assert!(limit > 0.0 && limit.is_finite(), "{name}");
            }
            assert!(!reason.is_empty(), "{name}");
        }
    }

    for (name, entries) in floors::FLOORS {
        let figures = Vec::from_iter(benchmark(name).figures.iter().map(catalog::Figure::name));
        assert_eq!(BTreeSet::from_iter(&figures).len(), figures.len(), "{name}");
        for figure in &figures {
            let count = entries.iter().filter(|entry| floors::covers(entry.0, figure)).count();
            assert_eq!(count, 1, "{figure}");
        }
        for (entry, ..) in *entries {
            assert!(figures.iter().any(|figure| floors::covers(entry, figure)), "{entry}");
        }
    }
}

#[test]
fn tikv_runs_only_on_request() {
    let default = catalog::by_default(Scale::Full);
    assert!(default.iter().all(|benchmark| benchmark.name != "tikv"));
    assert_eq!(default.len() + 1, catalog::all(Scale::Full).len());
}

#[test]
fn readme_shows_tikv_once_it_is_measured_and_with_every_lost_row() {
    let dir = checkout("{}");
    let [readme, manual] = pages::PAGES.map(|page| dir.path().join(page));
    let read = |path| fs::read_to_string(path).unwrap();
    fs::write(&readme, "<!-- figures: headlines --><!-- end of figures -->").unwrap();
    fs::write(&manual, read(&readme)).unwrap();
    write_pages(dir.path()).unwrap();
    assert!(!read(&readme).contains("TiKV"));

    fs::write(&manual, "<!-- figures: tikv --><!-- end of figures -->").unwrap();
    let result = record_all(dir.path(), &[benchmark("tikv")], |tikv| {
        let mut values = Values::from_iter(tikv.figures.iter().map(|it| (it.name(), 1.0)));
        values.insert("Raw keys: load: Written bytes".to_owned(), 1.8);
        Record::new(tikv, "abc", &[values])
    });
    assert!(result.is_err());

    let readme = read(&readme);
    assert!(readme.contains("| Beside | Workload | Throughput | CPU | Written bytes | Release |"));
    assert!(readme.contains("| TiKV | Read 1 key | 1.0× | 1.0× |  |"), "{readme}");
    assert!(readme.contains("| Raw keys: load | 1.0× | 1.0× | 1.8× |"), "{readme}");
    assert_eq!(
        readme.lines().filter(|it| it.contains('×')).count(),
        pages::TIKV_HEADLINES.len() + 1
    );

    let manual = read(&manual);
    assert!(manual.contains("| Measurement | CPU | Throughput | Written bytes | Limit used |"));
    assert!(manual.contains("| Read 1 key | 1.0× | 1.0× |  | 1.0% |"), "{manual}");
    assert!(manual.contains("|\n\n| Measurement | tinykv | TiKV |\n"), "{manual}");
}

#[test]
fn record_holds_the_median_of_its_runs() {
    let median = |runs: &[f64]| {
        record(&Vec::from_iter(runs.iter().map(|it| values(*it, 1.0)))).values["Throughput"]
    };
    assert_eq!(median(&[0.9, 0.1, 0.25]), 0.25);
    assert_eq!(median(&[0.2, 0.1]), 0.15);
}

#[test]
fn outage_is_converted_to_seconds_and_cannot_be_zero() {
    let parse = |p50| {
        let report = json!({"pause_p50_ms": p50, "pause_p99_ms": 2300});
        tools::parse(&benchmark("scheduler-failover"), &format!("{report:#}"))
    };
    assert_eq!(Vec::from_iter(parse(1600).unwrap().into_values()), [1.6, 2.3]);
    assert!(parse(0).is_err());
}

#[test]
fn missed_floor_fails_and_is_published() {
    let (Floor::AtLeast(floor), _) = floors::find("serializable", "Throughput") else { panic!() };
    let dir = checkout("{}");
    let publish = |throughput, cpu| {
        let mut runs = vec![record(&[values(throughput, cpu)])];
        let measure = |_: &Benchmark| Ok(runs.pop().expect("a miss should not be retried"));
        let passed = record_all(dir.path(), &[benchmark("serializable")], measure).is_ok();
        (passed, fs::read_to_string(dir.path().join("README.md")).unwrap())
    };

    let (passed, page) = publish(0.12, 1.0);
    assert!(!passed && page.contains("| Throughput | 0.12× |"), "{page}");
    assert!(page.contains("- \"Throughput\" misses its floor of at least"), "{page}");

    let (passed, page) = publish(floor, 9.0);
    assert!(!passed && page.contains("- \"CPU\" misses its floor of at most"), "{page}");

    let (passed, page) = publish(floor, 1.0);
    assert!(passed && !page.contains("misses"), "{page}");
}

#[test]
fn failed_benchmark_does_not_stop_the_next_one() {
    let dir = checkout("{}");
    let result = record_all(dir.path(), &["tls", "serializable"].map(benchmark), |benchmark| {
        ensure!(benchmark.name != "tls", "a store exited");
        Ok(record(&[values(0.5, 1.0)]))
    });

    assert!(result.unwrap_err().to_string().ends_with("tls: a store exited"));
    assert!(check_pages(dir.path()).unwrap().is_empty());
}

#[test]
fn table_names_the_release_of_each_figure_and_is_restored_after_an_edit() {
    let record = |release, runs, values| json!({"release": release, "arguments": "-x", "cores": 2, "runs": runs, "values": values});
    let mut records = [
        record("0.2.0", 1, json!({"Throughput": 123_456.0})),
        record("0.1.0", 3, json!({"CPU": 0.471})),
    ];
    records[0]["remark"] = json!("Cold.");
    let dir = checkout(&json!({"serializable": records}).to_string());
    let root = dir.path();
    let page = "Before\n<!-- figures: serializable -->\n\n\
         | Measurement | Result |\n|---|---|\n\
         | Throughput | 123,456× (0.2.0) |\n| CPU | 0.47× (0.1.0) |\n\n\
         - Release 0.2.0, 2 cores: benchmark `serializable` with `-x`. Cold.\n\
         - Release 0.1.0, 2 cores: benchmark `serializable` with `-x`, the median of 3 runs.\n\n\
         <!-- end of figures -->\nAfter\n";

    let readme = root.join("README.md");
    write_pages(root).unwrap();
    fs::write(&readme, page.replace("0.47", "0.9")).unwrap();
    assert_eq!(check_pages(root).unwrap().len(), 1);
    write_pages(root).unwrap();
    assert_eq!(fs::read_to_string(&readme).unwrap(), page);

    for (from, to) in [("serializable", "tls"), ("serial", ""), ("end of", ""), ("figures:", "")] {
        fs::write(&readme, page.replace(from, to)).unwrap();
        assert!(check_pages(root).is_err(), "{from} became {to:?}");
    }
}

//! Plants the faults that the parser, the floors and the page check must find.

use serde_json::json;

use super::{floors::Gate, *};

fn benchmark(name: &str) -> Benchmark {
    catalog::all(Scale::Full).into_iter().find(|benchmark| benchmark.name == name).unwrap()
}

/// Returns values for the benchmark `serializable`.
fn values(throughput: f64, cpu: f64) -> Values {
    [("Throughput".to_owned(), throughput), ("CPU".to_owned(), cpu)].into()
}

fn recorded(values: Values) -> Results {
    let mut results = Results::default();
    results.record(&benchmark("serializable"), "abc".into(), &[values]).unwrap();
    results
}

#[test]
fn report_needs_every_figure_and_no_failed_request() {
    let parse = |cpu: f64, failures: u64| {
        let figures = json!({"serializable.throughput_ratio": 0.5, "serializable.cpu_ratio": cpu});
        let report = json!({"figures": figures, "failures": failures});
        tools::parse(&benchmark("serializable"), &format!("progress\n{report:#}\n"))
    };

    assert_eq!(parse(1.9, 0).unwrap(), values(0.5, 1.9));
    assert!(parse(f64::NAN, 0).is_err());
    assert!(parse(1.9, 3).is_err());
}

#[test]
fn every_figure_has_one_floor_that_can_fail() {
    let benchmarks = catalog::all(Scale::Full);
    for benchmark in &benchmarks {
        for name in benchmark.figures.iter().map(catalog::Figure::name) {
            let (gate, reason) = floors::find(benchmark.name, &name);
            let can_fail = !gate.accepts(0.0) || !gate.accepts(f64::MAX);
            assert!(can_fail || gate == Gate::Report, "{name}");
            assert!(!reason.is_empty(), "{name}");
        }
    }

    let figures: usize = benchmarks.iter().map(|benchmark| benchmark.figures.len()).sum();
    assert_eq!(floors::FLOORS.iter().map(|(_, floors)| floors.len()).sum::<usize>(), figures);
}

/// `cargo xtask figures` records any result, which must not accept a loss without a new floor.
#[test]
fn published_figures_meet_their_floors() {
    let results = Results::read(&crate::root().join(RESULTS)).unwrap();
    for benchmark in catalog::all(Scale::Full) {
        let values = &results.get(benchmark.name).unwrap().values;
        assert_eq!(results::misses(&benchmark, values).unwrap(), [""; 0], "{}", benchmark.name);
    }
}

#[test]
fn record_holds_the_median_and_reveals_an_edit() {
    let benchmark = benchmark("serializable");
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut results = Results::default();
    results.record(&benchmark, "abc".into(), &[0.9, 0.1, 0.25].map(|it| values(it, 1.0))).unwrap();
    results.write(file.path()).unwrap();

    let results = Results::read(file.path()).unwrap();
    assert_eq!(results.get(benchmark.name).unwrap().value(&benchmark.figures[0]).unwrap(), 0.25);

    fs::write(&file, fs::read_to_string(&file).unwrap().replace("0.25", "0.9")).unwrap();
    assert!(Results::read(file.path()).unwrap_err().to_string().contains("edited by hand"));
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
fn majority_of_runs_must_meet_every_floor() {
    let passes = |runs: &[&Values]| {
        let mut runs = runs.iter().copied().cloned();
        results::check(&benchmark("serializable"), || Ok(runs.next().unwrap())).is_ok()
    };
    let good = &values(9.0, 0.1);
    let slow = &values(0.1, 0.1);
    let costly = &values(9.0, 9.0);

    assert!(passes(&[good]));
    assert!(passes(&[slow, good, good]));
    assert!(!passes(&[slow, slow]));
    assert!(!passes(&[slow, costly]));
    assert!(!passes(&[slow, good, costly]));
    assert!(!passes(&[&Values::new()]));
}

/// Returns a repository in which each benchmark has `value` for all its figures.
fn repository(benchmarks: &[Benchmark], value: f64) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    git::git(dir.path(), &["init"]).unwrap();
    git::commit_file(dir.path(), "crates/a/src/lib.rs");

    let mut results = Results::default();
    for benchmark in benchmarks {
        results.record(benchmark, "abc".into(), &[uniform(benchmark, value)]).unwrap();
    }
    fs::create_dir_all(dir.path().join("docs/reference")).unwrap();
    results.write(&dir.path().join(RESULTS)).unwrap();
    dir
}

fn uniform(benchmark: &Benchmark, value: f64) -> Values {
    benchmark.figures.iter().map(|figure| (figure.name(), value)).collect()
}

#[test]
fn passing_run_does_not_move_its_gate() {
    let benchmarks = [benchmark("serializable")];
    let (Gate::AtLeast(floor), _) = floors::find("serializable", "Throughput") else { panic!() };
    let dir = repository(&benchmarks, 1.1 * floor);
    let root = dir.path();
    let commit = git::clean_commit(root).unwrap();

    let passes = |value| {
        let measure = |benchmark: &Benchmark| Ok(uniform(benchmark, value));
        check_all(root, &commit, &benchmarks, &root.join("progress"), measure).is_ok()
    };
    assert!(passes(floor));
    assert!(!passes(0.99 * floor));
}

#[test]
fn retry_measures_only_what_has_not_passed_with_this_product() {
    let benchmarks = ["serializable", "tls"].map(benchmark);
    let dir = repository(&benchmarks, 1.0);
    let root = dir.path();

    // Returns the initials of the measured benchmarks, and the published throughput of the first one.
    let attempt = |regressed: &str| {
        let commit = git::clean_commit(root).unwrap();
        let mut measured = String::new();
        let result = check_all(root, &commit, &benchmarks, &root.join("progress"), |benchmark| {
            measured += &benchmark.name[..1];
            Ok(uniform(benchmark, if benchmark.name == regressed { 0.1 } else { 0.9 }))
        });
        assert_eq!(result.is_ok(), regressed.is_empty());

        let results = Results::read(&root.join(RESULTS)).unwrap();
        (measured, results.get("serializable").unwrap().values["Throughput"])
    };

    assert_eq!(attempt("tls"), ("stt".into(), 1.0));
    git::commit_file(root, "crates/a/src/fix.rs");
    assert_eq!(attempt("tls"), ("stt".into(), 1.0));
    git::commit_file(root, "tests/fix.py");
    assert_eq!(attempt(""), ("t".into(), 0.9));
    assert_eq!(attempt(""), ("st".into(), 0.9));
}

#[test]
fn edited_table_is_reported_and_restored() {
    let cores = std::thread::available_parallelism().unwrap();
    let command = benchmark("serializable").command();
    let page = &format!(
        "Before\n<!-- figures: serializable -->\n\n\
         | Measurement | Result |\n|---|---|\n| Throughput | 0.47× |\n| CPU | 123,456× |\n\n\
         - Commit abc, {cores} cores: `{command}`\n\n<!-- end of figures -->\nAfter\n"
    );
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    for path in pages::PAGES.map(|path| root.join(path)) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, page).unwrap();
    }
    recorded(values(0.471, 123_456.0)).write(&root.join(RESULTS)).unwrap();
    assert!(check_pages(root).unwrap().is_empty());

    let readme = root.join("README.md");
    fs::write(&readme, page.replace("0.47", "0.9")).unwrap();
    assert_eq!(check_pages(root).unwrap().len(), 1);
    write_pages(root).unwrap();
    assert_eq!(fs::read_to_string(&readme).unwrap(), *page);

    for (from, to) in [("serializable", "tls"), ("serial", ""), ("end of", ""), ("figures:", "")] {
        fs::write(&readme, page.replace(from, to)).unwrap();
        assert!(check_pages(root).is_err(), "{from} became {to:?}");
    }
}

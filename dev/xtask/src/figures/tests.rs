//! Plants the faults that the parser, the regression check and the page check must find.

use serde_json::json;

use super::*;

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
fn every_gate_can_fail() {
    let mut results = Results::read(&crate::root().join(RESULTS)).unwrap();
    for benchmark in catalog::all(Scale::Full) {
        for figure in &benchmark.figures {
            results.get(benchmark.name).unwrap().value(figure).unwrap();
        }
    }

    let error = results.record(&benchmark("serializable"), "abc".into(), &[values(0.0, 1.0)]);
    assert!(error.unwrap_err().to_string().contains("cannot fail"));
    assert!(catalog::Tolerance::AtLeastTimes(0.0).is_vacuous(1.0));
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
fn confirmed_regression_or_missing_result_fails() {
    let passes = |results: &Results, runs: &[Values]| {
        let mut runs = runs.iter().cloned();
        results.check(&benchmark("serializable"), || Ok(runs.next().unwrap())).is_ok()
    };
    let results = recorded(values(1.0, 1.0));

    assert!(passes(&results, &[values(0.8, 1.2)]));
    assert!(passes(&results, &[values(9.0, 0.1)]));
    assert!(passes(&results, &[values(0.7, 1.0), values(1.0, 1.0)]));
    assert!(!passes(&results, &[values(0.7, 1.0), values(0.7, 1.0)]));
    assert!(!passes(&results, &[values(1.0, 1.3), values(1.0, 1.3)]));
    assert!(!passes(&results, &[Values::new()]));
    assert!(!passes(&Results::default(), &[values(1.0, 1.0)]));
}

#[test]
fn retry_measures_only_what_has_not_passed_with_this_product() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    git::git(root, &["init"]).unwrap();
    git::commit_file(root, "crates/a/src/lib.rs");

    let benchmarks = ["a", "b"].map(|name| Benchmark { name, ..benchmark("serializable") });
    let mut results = Results::default();
    for benchmark in &benchmarks {
        results.record(benchmark, "abc".into(), &[values(1.0, 1.0)]).unwrap();
    }
    fs::create_dir_all(root.join("docs/reference")).unwrap();
    results.write(&root.join(RESULTS)).unwrap();

    // Returns the measured benchmarks, and the published throughput of the first one.
    let attempt = |regressed: &str| {
        let commit = git::clean_commit(root).unwrap();
        let mut measured = String::new();
        let result = check_all(root, &commit, &benchmarks, &root.join("progress"), |benchmark| {
            measured += benchmark.name;
            Ok(values(if benchmark.name == regressed { 0.1 } else { 0.9 }, 1.0))
        });
        assert_eq!(result.is_ok(), regressed.is_empty());

        let results = Results::read(&root.join(RESULTS)).unwrap();
        (measured, results.get("a").unwrap().value(&benchmarks[0].figures[0]).unwrap())
    };

    assert_eq!(attempt("b"), ("abb".into(), 1.0));
    git::commit_file(root, "crates/a/src/fix.rs");
    assert_eq!(attempt("b"), ("abb".into(), 1.0));
    git::commit_file(root, "tests/fix.py");
    assert_eq!(attempt(""), ("b".into(), 0.9));
    assert_eq!(attempt(""), ("ab".into(), 0.9));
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

//! Plants the faults that the parser, the regression check and the page check must find.

use serde_json::json;

use super::{results::Values, *};

fn benchmark(name: &str) -> Benchmark {
    catalog::all(Scale::Full).into_iter().find(|benchmark| benchmark.name == name).unwrap()
}

/// Returns values for the benchmark `serializable`.
fn values(throughput: f64, cpu: f64) -> Values {
    [("Throughput".to_owned(), throughput), ("CPU".to_owned(), cpu)].into()
}

fn recorded(values: Values) -> Results {
    let mut results = Results::default();
    let run = Run { commit: "abc".into(), method: "`run`".into(), cores: 2, values };
    results.replace(&benchmark("serializable"), run);
    results
}

#[test]
fn gate_needs_one_valid_value_and_no_failed_request() {
    let gate =
        |measured: f64, note| json!({"what": "serializable", "measured": measured, "note": note});
    let parse = |gates: &[_]| {
        tools::parse(&benchmark("serializable"), &json!({ "gates": gates }).to_string())
    };

    let good = gate(0.5, "9 ops/s; CPU ratio 1.90");
    assert!(parse(&[good.clone(), good.clone()]).is_err());
    assert_eq!(parse(&[good]).unwrap(), values(0.5, 1.9));
    assert!(parse(&[]).is_err());
    assert!(parse(&[gate(f64::NAN, "CPU ratio 1.90")]).is_err());
    assert!(parse(&[gate(0.5, "3 ERRORS; CPU ratio 1.90")]).is_err());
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
fn edited_table_is_reported_and_restored() {
    let page = "Before\n<!-- figures: serializable -->\n\n\
                | Measurement | Result | Commit |\n|---|---|---|\n\
                | Throughput | 0.47× | abc |\n| CPU | 123,456× | abc |\n\n\
                - abc, 2 cores: `run`\n\n<!-- end of figures -->\nAfter\n";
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
    assert_eq!(fs::read_to_string(&readme).unwrap(), page);

    for (from, to) in [("serializable", "tls"), ("serial", ""), ("end of", ""), ("figures:", "")] {
        fs::write(&readme, page.replace(from, to)).unwrap();
        assert!(check_pages(root).is_err(), "{from} became {to:?}");
    }
}

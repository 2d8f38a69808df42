//! Cost of one change through the admin API before anything is written: apply it, validate it, find
//! what the store must write. For comparison, the cost of validating the whole document, and the
//! memory that the routing table of a large document takes.
//!
//! This runs on the control thread, so it may take milliseconds but not seconds.

use std::fmt::Write as _;
use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use weir_base::epoch::Epoch;
use weir_document::{ObjectPath, Operation, Split, split, validate, validate_change};
use weir_planner::compile::plan;
use weir_planner::discovered::Resolved;
use weir_planner::registry::Registry;
use weir_runtime::process::memory;

/// Memory limit for a table of 10,000 backends (maglev) and 100,000 rules, with its long-lived
/// state.
const TABLE_BYTES_MAX: usize = 64 * 1000 * 1000;

fn file(backends: usize) -> Split {
    let mut text = String::from(
        "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:8080\"\n\
         [[group]]\nname = \"app\"\nbackends = [",
    );
    for index in 0..backends {
        let _ = write!(text, "\"10.{}.{}.7:80\", ", index / 250, index % 250);
    }
    text.push_str("]\n");
    split(&text).expect("a sound file")
}

fn patch(path: &str, key: &str, value: serde_json::Value) -> Operation {
    Operation::Patch {
        path: path.parse().expect("a path"),
        value: [(key.to_owned(), value)].into_iter().collect(),
    }
}

/// One change of each kind.
fn changes() -> [(&'static str, Operation); 5] {
    let new: ObjectPath = "groups/app/backends/new".parse().expect("a path");
    let known = "groups/app/backends/10.0.7.7:80";
    let comes = Operation::Put {
        path: new,
        value: [("address".to_owned(), "10.200.0.1:80".into())]
            .into_iter()
            .collect(),
        place: None,
    };
    let goes = Operation::Delete {
        path: known.parse().expect("a path"),
    };
    [
        ("add", comes),
        ("remove", goes),
        ("weight", patch(known, "weight", 7.into())),
        ("policy", patch("groups/app", "policy", "random".into())),
        ("listener", patch("listeners/web", "backlog", 7.into())),
    ]
}

fn change(c: &mut Criterion) {
    let mut group = c.benchmark_group("document_change");
    for backends in [1_000, 10_000] {
        let Split { process, document } = file(backends);
        let known = validate(&process, &document).expect("it is sound");
        for (name, op) in changes() {
            group.bench_function(BenchmarkId::new(name, backends), |bencher| {
                bencher.iter(|| {
                    let next = document
                        .apply(std::slice::from_ref(&op))
                        .expect("it applies");
                    let config = validate_change(&process, &document, &known, &next);
                    let config = config.expect("it is sound");
                    black_box((next.records_since(&document), config))
                });
            });
        }
        group.bench_function(BenchmarkId::new("whole", backends), |bencher| {
            bencher.iter(|| black_box(validate(&process, &document)));
        });
    }
    group.finish();
}

/// Returns a file with 10,000 backends and 100,000 shard rules.
fn large() -> String {
    let mut text = String::from(
        "[[site]]\nshard = \"s\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:8080\"\n\
         [[shard]]\nname = \"s\"\nkey = { header = \"x-tenant\" }\nmap = [\n",
    );
    for rule in 0..100_000 {
        let _ = writeln!(text, "{{ key = \"tenant-{rule}\", group = \"app\" }},");
    }
    text.push_str("]\n[[group]]\nname = \"app\"\npolicy = \"maglev\"\nbackends = [");
    for index in 0..10_000 {
        let _ = write!(text, "\"10.{}.{}.7:80\", ", index / 250, index % 250);
    }
    text.push_str("]\n");
    text
}

/// Measures validating the whole document, as a file and as the objects of the API.
fn large_whole(c: &mut Criterion) {
    let text = large();
    let Split { process, document } = split(&text).expect("a sound file");
    let mut group = c.benchmark_group("large");
    group.sample_size(10);
    group.bench_function("file", |bencher| {
        bencher.iter(|| black_box(weir_config::load(&text, "large.toml")));
    });
    group.bench_function("objects", |bencher| {
        bencher.iter(|| black_box(validate(&process, &document)));
    });
    group.finish();
}

/// Measures memory once and checks it against a limit; not a timing.
fn table_memory(_: &mut Criterion) {
    let config = weir_config::load(&large(), "large.toml").expect("a sound file");
    let before = memory::in_use_bytes();
    let mut registry = Registry::new(2);
    let plan = plan(&config, &Resolved::default(), Epoch(1), &mut registry);
    let bytes = memory::in_use_bytes() - before;
    println!(
        "table_memory: {:.1} MB, 10,000 backends, 100,000 rules, two workers",
        bytes as f64 / 1e6
    );
    assert!(bytes <= TABLE_BYTES_MAX, "{bytes} bytes");
    black_box((plan, registry));
}

criterion_group!(benches, change, large_whole, table_memory);
criterion_main!(benches);

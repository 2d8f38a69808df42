//! Pairs of files: a configuration in `pairs/haproxy` or `pairs/nginx`, and beside it the expected
//! result and report, with the extension `.expected`.
//!
//! `WEIR_BLESS=1 cargo test -p weir-import pairs` rewrites the expected files. Review their diff.

use std::fs;
use std::path::Path;

use crate::{Imported, files};

#[test]
fn haproxy_files_give_their_expected_output() {
    check_pairs("haproxy", "*.cfg");
}

#[test]
fn nginx_files_give_their_expected_output() {
    check_pairs("nginx", "*.conf");
}

fn check_pairs(proxy: &str, pattern: &str) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/pairs")
        .join(proxy);
    let inputs = files::matching(&directory.join(pattern));
    assert!(!inputs.is_empty(), "no files in {}", directory.display());
    let mut differing = Vec::new();
    for input in inputs {
        let actual = output(&input).replace(&format!("{}/", directory.display()), "");
        let path = input.with_extension("expected");
        if std::env::var_os("WEIR_BLESS").is_some() {
            fs::write(&path, &actual).unwrap();
        }
        let expected = fs::read_to_string(&path).unwrap_or_default();
        if actual != expected {
            let pairs = actual.lines().zip(expected.lines());
            let same = pairs
                .take_while(|(actual, expected)| actual == expected)
                .count();
            let line = actual.lines().nth(same).unwrap_or("the end of the output");
            differing.push(format!("{}:{}: found {line}", path.display(), same + 1));
        }
    }
    assert!(differing.is_empty(), "{}", differing.join("\n"));
}

fn output(input: &Path) -> String {
    let imported = Imported::new(&[input.to_owned()], &|_| None).unwrap();
    assert!(imported.config.is_some(), "{}", imported.report);
    let mut text = String::new();
    for line in imported.text().lines() {
        let is_random = line.starts_with("sticky.secret = ");
        text += if is_random {
            "sticky.secret = \"random\""
        } else {
            line
        };
        text.push('\n');
    }
    if let Some(nginx) = &imported.nginx_config {
        text += &format!("\n---- nginx\n{nginx}");
    }
    let tokens = regex::Regex::new("[0-9a-f]{32}").unwrap();
    let text = tokens.replace_all(&text, "random");
    format!("{text}\n---- report\n{:#}", imported.report)
}

//! The manual: its links lead somewhere, and its configurations and commands work. README.md beside
//! this file has the rules for pages.

use std::fs;
use std::path::Path;
use std::process::Command;

mod links;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Runs these pages, or all if there are none. Returns whether they pass, and the report.
fn run(pages: &[String]) -> (bool, String) {
    let output = Command::new(root().join("tests/docs/manual/run.py"))
        .args(["--weir", env!("CARGO_BIN_EXE_weir")])
        .args(pages)
        .current_dir(root())
        .output()
        .unwrap();
    let report = [output.stdout, output.stderr].concat();
    let report = String::from_utf8_lossy(&report).into_owned();
    (output.status.success(), report)
}

#[test]
fn links_lead_to_existing_files_and_anchors() {
    let pages = links::pages(root());
    assert!(pages.len() > 50, "pages not found");
    let broken: Vec<String> = pages.iter().flat_map(|page| links::broken(page)).collect();
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn summary_lists_every_page() {
    let docs = root().join("docs");
    let summary = docs.join("SUMMARY.md");
    let listed = links::targets(&fs::read_to_string(&summary).unwrap());
    let mut missing = links::pages(&docs);
    missing.retain(|page| {
        *page != summary && !listed.iter().any(|(_, target)| docs.join(target) == *page)
    });
    assert!(missing.is_empty(), "not in SUMMARY.md: {missing:?}");
}

#[test]
fn missing_file_or_anchor_is_reported_except_in_code() {
    let folder = tempfile::tempdir().unwrap();
    let other = "# The `a_b` key, again\n## Twice\n## Twice\n<a id=\"own\"></a>\n```\n# no\n```\n";
    fs::write(folder.path().join("other.md"), other).unwrap();
    let page = folder.path().join("page.md");
    let text = "# Top\n\
                [a](#top) [`b`](other.md#the-a_b-key-again) [c](other.md#twice-1)\n\
                [d](other.md#own) [e](https://example.org/x) `[f](code.md)`\n\
                [g](#bottom) ![h](none.png) [i](other.md#no)\n\
                [j]: gone.md\n";
    fs::write(&page, text).unwrap();
    let expected = ["4: #bottom", "4: none.png", "4: other.md#no", "5: gone.md"];
    let expected = expected.map(|link| format!("{}:{link}", page.display()));
    assert_eq!(links::broken(&page), expected);
}

#[test]
#[ignore = "needs root, python3, curl, etcd, nginx and promtool"]
fn configurations_and_commands_work() {
    let (has_passed, report) = run(&[]);
    assert!(has_passed, "{report}");
}

#[test]
#[ignore = "needs root, python3 and curl"]
fn page_that_does_not_work_fails() {
    let site = "```toml\n[[site]]\nbackends = \"10.0.0.1:80\"\n```\n";
    let missing = format!("{site}```sh\ncurl http://localhost/status/404\n```");
    let fails = |commands: &str| {
        format!("<!-- test: fails -->\n<!-- test: expect a -->\n```sh\n{commands}\n```")
    };
    let cases = [
        ("```toml\nworkerz = 1\n```", "weir check"),
        ("```sh\nfalse; true\n```", "exit code 1"),
        ("```sh\nweir run -c none.toml\n```", "exit code 1"),
        ("```sh\nwier run &\n```", "exit code 127"),
        (&missing, "exit code 22"),
        ("```yaml\na: b\n```", "needs file or skip"),
        ("```text\nweir ctl status\n```", "contains a command"),
        ("<!-- test: skip -->\n```sh\ntrue\n```", "needs an argument"),
        ("```text\nOutput\nweir top\n```", "contains a command"),
        ("<!-- test: fails -->\n```sh\nfalse\n```", "needs expect"),
        ("<!-- test: expect a -->\n```toml\n```", "has no effect"),
        (&fails("echo a"), "no command has"),
        (&fails("echo a\nwier"), "exit code 127"),
        (
            "<!-- test: output -->\n```console\n$ echo a; echo b\nb\na\n```",
            "lacks 'a'",
        ),
        (
            "<!-- test: file a -->\n```yaml\na: b\n```",
            "no later block",
        ),
        (
            "<!-- test: output -->\n```console\n$ echo a\nb\n```",
            "lacks 'b'",
        ),
    ];
    let folder = tempfile::tempdir().unwrap();
    let mut pages = Vec::new();
    for (number, (text, _)) in cases.iter().enumerate() {
        let page = folder.path().join(format!("{number}.md"));
        fs::write(&page, text).unwrap();
        pages.push(page.display().to_string());
    }
    let (has_passed, report) = run(&pages);
    assert!(!has_passed, "{report}");
    for (page, (text, reason)) in pages.iter().zip(cases) {
        let is_reported = |line: &str| line.starts_with(page) && line.contains(reason);
        assert!(report.lines().any(is_reported), "{text}\n{report}");
    }
}

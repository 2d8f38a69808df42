//! `weir check --machine`: what this machine lacks for the expected load, with a reason and a fix
//! for each finding.
//!
//! Everything is judged from files in /proc and /sys, which tests replace; only what io_uring needs
//! is tried out. Nothing is changed without `--apply`.

use std::path::Path;

use serde_json::json;
use weir_cli::{CheckMachine, Exit, output};
use weir_runtime::{probe, reuseport};

mod findings;
mod hardware;
mod host_files;
mod settings;

use findings::{Level, MachineFinding};
use host_files::HostFiles;

/// Prints the findings. The exit code depends on whether one of them prevents serving.
#[must_use]
pub fn check(args: &CheckMachine) -> Exit {
    let host = HostFiles::below(&args.root);
    let mut text = String::new();
    if args.apply {
        for line in settings::apply(&host) {
            text += &format!("{line}\n");
        }
    }
    let mut found = findings::all(&host, args);
    if args.root == Path::new("/") {
        let facts = probe::facts();
        let lacks = probe::diagnose(&facts);
        found.extend(findings::io_uring(&lacks));
        if let Some(locked) = facts.memlock
            && lacks.is_empty()
            && args.pid.is_none()
        {
            found.extend(findings::locked_memory(&host, "this user", locked));
        }
        found.extend(
            reuseport::probe()
                .err()
                .map(|error| findings::steering(&error)),
        );
    }
    found.sort_by_key(|finding| finding.level);
    text += &if args.json {
        as_json(&found)
    } else {
        as_text(&found)
    };
    if !output::print(&text) {
        return Exit::Start;
    }
    if found.iter().any(|finding| finding.level == Level::Bad) {
        Exit::Machine
    } else {
        Exit::Ok
    }
}

fn as_json(found: &[MachineFinding]) -> String {
    let found = found.iter().map(|finding| {
        json!({
            "level": finding.level.name(),
            "what": finding.what,
            "why": finding.why,
            "fix": finding.fix,
        })
    });
    format!("{:#}\n", found.collect::<serde_json::Value>())
}

fn as_text(found: &[MachineFinding]) -> String {
    let mut text = String::new();
    for finding in found {
        let level = finding.level.name();
        let fix = finding.fix.replace('\n', "\n           ");
        text += &format!("{level:>6}  {}\n", finding.what);
        text += &format!("        why: {}\n        fix: {fix}\n", finding.why);
    }
    let bad = found
        .iter()
        .filter(|finding| finding.level == Level::Bad)
        .count();
    text + &format!("{bad} bad, {} advice\n", found.len() - bad)
}

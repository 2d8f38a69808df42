//! The store under kill -9: a child commits numbered transactions and prints each acknowledged one;
//! the parent kills it at random moments and checks what is left.
//!
//! Every transaction writes its number under several keys, adds a key of its own and removes an
//! older one, so that a partial commit is visible. The file is recreated now and then, so that
//! kills also hit a store that is being created.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use weir_fixtures::simulated::sweep_size;

use crate::{Content, Embedded, Revision, Store, Write};

/// Environment variable with the path of the child's store.
const PATH_VARIABLE: &str = "WEIR_TEST_STORE";

/// Kills in the second stage; `WEIR_TEST_KILLS` overrides it.
const KILLS: u32 = 200;

/// The store file is recreated after this many kills.
const KILLS_PER_FILE: u64 = 25;

/// Keys that every transaction writes.
const SHARED_KEYS: u64 = 5;

/// Each transaction removes the key that was added this many transactions earlier.
const HISTORY: u64 = 20;

fn writes(number: u64) -> Vec<Write> {
    let record = |number: u64| Some(format!("{number} {}", "x".repeat(300)).into_bytes());
    let shared = (0..SHARED_KEYS).map(|key| (format!("shared/{key}"), record(number)));
    let own = (format!("own/{number}"), record(number));
    let old = number
        .checked_sub(HISTORY)
        .map(|old| (format!("own/{old}"), None));
    shared.chain([own]).chain(old).collect()
}

/// The expected contents of the store after this many transactions.
fn expected(count: u64) -> Content {
    let mut records = BTreeMap::new();
    for number in 1..=count {
        for (key, record) in writes(number) {
            match record {
                Some(record) => records.insert(key, record),
                None => records.remove(&key),
            };
        }
    }
    Content {
        revision: Revision(count),
        records: records.into(),
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = { runtime }.enable_all().build().unwrap();
    runtime.block_on(future)
}

#[test]
fn write_until_killed() {
    // Does nothing by itself: the test below starts it as a child process and sets the variable.
    let Some(path) = std::env::var_os(PATH_VARIABLE) else {
        return;
    };
    let store = Embedded::open(Path::new(&path)).unwrap();
    block_on(async {
        let mut revision = store.load().await.unwrap().revision;
        loop {
            revision = store
                .commit(revision, writes(revision.0 + 1))
                .await
                .unwrap();
            let mut out = std::io::stdout().lock();
            writeln!(out, "\nacknowledged {revision}").unwrap();
            out.flush().unwrap();
        }
    });
}

/// Lets a writer run for a while, kills it, and returns the last acknowledged transaction.
fn run_and_kill(path: &Path, after: Duration) -> u64 {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "tests::kills::write_until_killed", "--nocapture"])
        .env(PATH_VARIABLE, path)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let out = BufReader::new(child.stdout.take().unwrap());
    let reader = std::thread::spawn(move || {
        let lines = out.lines().map_while(Result::ok);
        let numbers = lines.filter_map(|line| {
            let number = line.strip_prefix("acknowledged ")?.parse::<u64>();
            Some(number.expect("lines are written whole"))
        });
        numbers.last().unwrap_or(0)
    });
    std::thread::sleep(after);
    child.kill().unwrap();
    let status = child.wait().unwrap();
    assert!(
        status.code().is_none(),
        "the writer ended by itself: {status}"
    );
    reader.join().unwrap()
}

#[test]
fn kill_at_any_moment_loses_no_commit_and_leaves_none_partial() {
    let kills = std::env::var("WEIR_TEST_KILLS")
        .map_or(sweep_size(KILLS).into(), |text| text.parse().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let start = Instant::now();
    let (mut acknowledged, mut files) = (0_u64, 0_u64);
    let mut unlucky = 0_u64;
    // An odd step modulo a prime: every delay from 0 to 120 ms occurs once before any repeats.
    let delays = (0..kills).map(|kill| Duration::from_micros(kill * 7919 % 12_007 * 10));
    let mut path = folder.path().to_owned();
    for (kill, delay) in (0_u64..).zip(delays) {
        if kill % KILLS_PER_FILE == 0 {
            files += 1;
            acknowledged = 0;
            path = folder.path().join(format!("store-{files}.redb"));
        }
        let last = run_and_kill(&path, delay);
        acknowledged = acknowledged.max(last);
        if !path.exists() {
            assert_eq!(last, 0, "a commit was acknowledged, but there is no file");
            continue;
        }
        let store = Embedded::open(&path).unwrap_or_else(|error| panic!("kill {kill}: {error}"));
        let content = block_on(store.load()).unwrap();
        let count = content.revision.0;
        assert!(
            count == acknowledged || count == acknowledged + 1,
            "kill {kill}: {acknowledged} acknowledged, {count} found"
        );
        unlucky += count - acknowledged;
        assert!(
            content == expected(count),
            "kill {kill}: transaction {count} was committed only in part"
        );
        acknowledged = count;
    }
    println!(
        "{kills} kills in {:?}, {unlucky} commits found that were not acknowledged yet",
        start.elapsed()
    );
    assert!(acknowledged > 0, "no writer committed anything");
}

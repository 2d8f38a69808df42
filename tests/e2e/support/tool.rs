//! Third-party programs that run against the proxy.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use weir_fixtures::simulated::is_second_stage;

/// Marks a test that needs a program or a privilege that not every machine has.
///
/// Such a test belongs to the second stage: `cargo test` skips it, `.ci/run` runs it. This call
/// fails in the first stage even if the program is installed.
#[track_caller]
pub fn needs(what: &str) {
    assert!(
        is_second_stage(),
        "this test needs {what}: mark it with #[ignore = \"needs {what}\"], and run it with \
         `cargo test NAME -- --include-ignored`"
    );
}

/// Returns the path of a program that `.ci/run` installs into a folder of the user's cache, or the
/// value of `variable`. Without it the test fails.
#[track_caller]
pub fn cached(variable: &str, path: &str) -> String {
    needs(path);
    if let Ok(program) = std::env::var(variable) {
        return program;
    }
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || PathBuf::from(std::env::var_os("HOME").expect("a home")).join(".cache");
    let program = cache.unwrap_or_else(home).join("weir").join(path);
    program.to_string_lossy().into_owned()
}

/// Runs `program` to its end and returns its output; fails if it fails, takes more than two minutes
/// or is not installed: nothing is skipped silently.
#[track_caller]
pub fn run(program: &str, arguments: &[&str]) -> String {
    let output = run_any(program, arguments);
    let text = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    assert!(
        output.status.success(),
        "{program} {arguments:?}: {}\n{text}",
        output.status
    );
    text
}

/// Runs `program` like [`run`], but accepts any exit code.
#[track_caller]
pub fn run_any(program: &str, arguments: &[&str]) -> Output {
    run_within(Duration::from_secs(120), program, arguments)
}

/// Runs `program` like [`run_any`], but with this time limit.
#[track_caller]
pub fn run_within(deadline: Duration, program: &str, arguments: &[&str]) -> Output {
    // weir itself (an absolute path), `sh` and `unshare` are available on every machine.
    if !program.starts_with('/') && !["sh", "unshare"].contains(&program) {
        needs(program);
    }
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => panic!("{program} is needed for this test: {error}"),
    };
    let (start, id) = (Instant::now(), child.id());
    let watch = std::thread::spawn(move || child_output(&mut child));
    while !watch.is_finished() {
        assert!(start.elapsed() < deadline, "{program} (pid {id}) hangs");
        std::thread::sleep(Duration::from_millis(10));
    }
    watch.join().unwrap()
}

fn child_output(child: &mut std::process::Child) -> Output {
    use std::io::Read;
    let mut errors = child.stderr.take().unwrap();
    let reader = std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = errors.read_to_end(&mut bytes);
        bytes
    });
    let mut stdout = Vec::new();
    let _ = child.stdout.take().unwrap().read_to_end(&mut stdout);
    let status = child.wait().unwrap();
    Output {
        status,
        stdout,
        stderr: reader.join().unwrap(),
    }
}

//! The packages that `config/deploy/package` makes: their content, and how the one for Debian is
//! installed, upgraded and removed.

use std::fs;

use crate::support::tool;

#[test]
#[ignore = "needs rpmbuild and root"]
fn packages_install_serve_upgrade_and_go_without_a_trace() {
    let folder = tempfile::tempdir().unwrap();
    tool::needs("rpmbuild");
    let package = concat!(env!("CARGO_MANIFEST_DIR"), "/config/deploy/package");
    let output = folder.path().to_str().unwrap();
    tool::run(package, &[env!("CARGO_BIN_EXE_weir"), output]);
    let named = |end: &str| {
        let files = fs::read_dir(folder.path()).unwrap();
        let mut paths = files.map(|file| file.unwrap().path());
        let path = paths.find(|path| path.extension().is_some_and(|found| found == end));
        path.unwrap().to_str().unwrap().to_owned()
    };

    let rpm = named("rpm");
    let files = tool::run("rpm", &["--query", "--package", "--list", &rpm]);
    for file in [
        "/usr/bin/weir",
        "/usr/lib/systemd/system/weir.service",
        "/usr/share/man/man1/weir.1.gz",
        "/usr/share/zsh/site-functions/_weir",
    ] {
        assert!(files.lines().any(|line| line == file), "{file}: {files}");
    }
    let kept = tool::run("rpm", &["--query", "--package", "--configfiles", &rpm]);
    assert_eq!(kept, "/etc/logrotate.d/weir\n/etc/weir/weir.toml\n");

    let deb = named("deb");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tuning/package.sh");
    let namespaces = ["--net", "--pid", "--fork", "--mount-proc"];
    tool::run(
        "unshare",
        &[&namespaces[..], &[script, &deb, &deb]].concat(),
    );
}

#[test]
fn the_changelog_begins_with_the_present_version() {
    let log = fs::read_to_string("docs/changelog.md").unwrap();
    let newest = log.lines().find_map(|line| line.strip_prefix("## "));
    assert_eq!(newest, Some(env!("CARGO_PKG_VERSION")));
}

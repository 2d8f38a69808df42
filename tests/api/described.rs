//! schemathesis reads the API description and sends requests that match it, and some that do not.
//!
//! It is a Python program that `.ci/run` installs into a folder of the user's cache;
//! `WEIR_SCHEMATHESIS` selects another one. Without it this test fails.

use std::time::Duration;

use crate::support::tool::{cached, run_within};
use crate::support::{Settings, TOKEN, Upstream, from_env};

#[test]
#[ignore = "needs schemathesis"]
fn schemathesis_finds_no_deviation_from_the_api_description() {
    let program = cached("WEIR_SCHEMATHESIS", "schemathesis/bin/schemathesis");
    let upstream = Upstream::named("x");
    // Some of the requests make certificates that weir would order.
    let authority =
        "[acme]\ndirectory = \"https://127.0.0.1:1/\"\nstorage = \"DIRECTORY/acme.json\"\n";
    let proxy = Settings::http_to(&[&upstream]).section(authority).start();
    let description = format!("http://{}/v1/openapi.json", proxy.admin_address());
    let authorization = format!("Authorization: Bearer {TOKEN}");
    let examples = from_env("WEIR_TEST_EXAMPLES", 8).to_string();
    let seed = from_env("WEIR_TEST_SEED", 1).to_string();
    // About 20 s on an idle machine.
    let output = run_within(
        Duration::from_secs(400),
        &program,
        &[
            "--config-file",
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/api/schemathesis.toml"),
            "run",
            &description,
            "-H",
            &authorization,
            "--max-examples",
            &examples,
            "--seed",
            &seed,
            "--no-color",
        ],
    );
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{said}");
    assert!(
        said.contains("Selected: 86/86") && said.contains("Tested: 86"),
        "{said}"
    );
    assert_eq!(proxy.admin("/live").status(), 200);
}

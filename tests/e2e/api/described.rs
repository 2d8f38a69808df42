//! Other programs use the API description: schemathesis sends requests that match it and some that
//! do not, and openapi-python-client generates a client from it.
//!
//! `.ci/install` puts both into the user's cache; `WEIR_SCHEMATHESIS` and `WEIR_OPENAPI_PYTHON`
//! select others. Without them these tests fail.

use std::time::Duration;

use crate::support::tool::{cached, run, run_within};
use crate::support::{Settings, TOKEN, Upstream, from_env};

#[test]
#[ignore = "needs schemathesis"]
fn schemathesis_finds_no_deviation_from_the_api_description() {
    let program = cached("WEIR_SCHEMATHESIS", "schemathesis/bin/schemathesis");
    let upstream = Upstream::named("x");
    // Some of the requests make certificates that weir would order.
    let ca = "[acme]\ndirectory = \"https://127.0.0.1:1/\"\nstorage = \"DIRECTORY/acme.json\"\n";
    let proxy = Settings::http_to(&[&upstream]).section(ca).start();
    let description = format!("http://{}/v1/openapi.json", proxy.admin_address());
    let authorization = format!("Authorization: Bearer {TOKEN}");
    let examples = from_env("WEIR_TEST_EXAMPLES", 8).to_string();
    let seed = from_env("WEIR_TEST_SEED", 1).to_string();
    // About 100 s on a busy machine.
    let output = run_within(
        Duration::from_secs(400),
        &program,
        &[
            "--config-file",
            concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/tests/e2e/api/schemathesis.toml"
            ),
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
        said.contains("Selected: 98/98") && said.contains("Tested: 98"),
        "{said}"
    );
    assert_eq!(proxy.admin("/live").status(), 200);
}

#[test]
#[ignore = "needs openapi-python-client"]
fn generated_client_creates_a_site_and_a_group() {
    let python = cached("WEIR_OPENAPI_PYTHON", "openapi-python-client/bin/python");
    let upstream = Upstream::named("x");
    let proxy = Settings::http_to(&[&upstream]).start();
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/e2e/api/generated_client.py"
    );
    let url = format!("http://{}", proxy.admin_address());
    run(
        &python,
        &[script, &url, TOKEN, &upstream.address().to_string()],
    );

    let group = proxy.api().get("/v1/groups/shop").expect(200);
    assert_eq!(group["value"]["check"]["path"], "/health");
    let site = proxy.api().get("/v1/sites/shop").expect(200);
    assert_eq!(site["value"]["hosts"][0], "shop.example.org");
}

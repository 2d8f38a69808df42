//! Authentication of clients: defaults, and what is rejected without showing a hash.

use super::*;

fn route(keys: &str) -> String {
    format!("{LISTENER}[[site.route]]\npath = \"/a\"\ngroup = \"app\"\n{keys}\n{GROUP}")
}

/// A hash of bcrypt, whose length is checked.
const HASH: &str = "$2y$04$abcdefghijklmnopqrstuu/LVz6MZlItEy42I2juLihZ66HnQx/cy";

#[test]
fn users_have_lines_as_htpasswd_writes_them() {
    let users = format!("# the office\\n\\nalice:{HASH}\\nbob:$5$salt$hash\\n");
    let config = sound(&route(&format!("basic_auth = {{ users = \"{users}\" }}")));
    let authentication = config.sites[0].routes[0].authentication.as_ref();
    let Some(Authentication::Basic(basic)) = authentication else {
        panic!("{authentication:?}");
    };
    let names: Vec<&str> = users_in(&basic.users.0).map(|(name, _)| name).collect();
    assert_eq!(names, ["alice", "bob"]);
    assert_eq!((basic.attempts_max, &*basic.realm), (20, "weir"));
    assert!(!format!("{config:?}").contains(HASH));
}

#[test]
fn mistakes_of_authentication_have_a_fix() {
    for (keys, wanted) in [
        ("basic_auth = {}", "basic_auth.users: is missing"),
        (
            "basic_auth = { users = \"# nobody\" }",
            "users: has no users; fix: write it with htpasswd -B",
        ),
        (
            "basic_auth = { users = \"a:$apr1$secret$hash\" }",
            "user 1 has no password hashed by bcrypt, SHA-crypt or apr1",
        ),
        (
            "basic_auth = { users = \"a:{SHA}secret\" }",
            "fix: write it with htpasswd -B",
        ),
        (
            "basic_auth = { users = \"/etc/nginx/.htpasswd\" }",
            "is a path, not lines of NAME:HASH; fix: write users = \"${file:PATH}\"",
        ),
        (
            "forward_auth = { url = \"http://a:1/\", response_header = \"set-cookie\" }",
            "write pass_cookies",
        ),
        (
            "basic_auth = { users = \"a:$6$s$h\", realm = 'a\"b' }",
            "cannot be a realm",
        ),
        (
            "forward_auth = { url = \"https://auth.internal/\" }",
            "is not an http URL",
        ),
        (
            "forward_auth = { url = \"http://a:1/\", set_header = \"content-length\" }",
            "cannot be changed",
        ),
        (
            "forward_auth = { url = \"http://a:1/\" }\nbasic_auth = { users = \"a:$6$s$h\" }",
            "cannot be combined with",
        ),
    ] {
        let found = errors(&route(keys));
        assert!(
            found.len() == 1 && found[0].contains(wanted) && !found[0].contains("secret"),
            "{keys}: {found:#?}"
        );
    }
}

//! Broken and hostile files.

use super::{Case, haproxy, nginx, try_import};

#[test]
fn broken_file_ends_in_a_message_with_its_line() {
    let deep = "a {\n".repeat(10_000);
    for (text, message) in [
        ("http {\n server {\n}", "old:1: this block has no closing }"),
        ("a;\n}", "old:2: unexpected }"),
        ("a;\nb 'c;\n", "old:2: this string has no closing '"),
        ("server {\n listen 80\n}", "old:2: this directive has no ;"),
        (
            "server {\n listen {{ port }};\n}",
            "old:2: this is a template",
        ),
        ("\ninclude old;", "old:2: too many blocks or includes"),
        (&deep, "old:33: too many blocks or includes"),
        ("global\n log \"a", "old:2: a quote is not closed"),
        ("global\n.if 1\n daemon", "old:3: .endif is missing"),
        ("global\n{% if a %}", "old:2: this is a template"),
    ] {
        let error = try_import(&[("old", text)]).0.err().unwrap();
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn endless_file_is_not_read() {
    let case = Case::of("server { include /dev/zero; location / { proxy_pass http://a; } }");
    case.expect("/ => 403");
}

#[test]
fn variables_that_double_with_each_line_are_given_up() {
    let doubling = "if ($a ~ x) { set $a $a$a$http_b; }\n".repeat(40);
    Case::of(&format!(
        "server {{ set $a $http_a; {doubling} if ($a = y) {{ return 401; }} return 204; }}"
    ))
    .expect("/ => 403");
    let doubling = format!(
        "global\n setenv A a\n{}",
        " setenv A \"$A$A\"\n".repeat(200)
    );
    assert!(
        try_import(&[("old", &doubling)])
            .0
            .err()
            .unwrap()
            .contains("too long")
    );
}

#[test]
fn independent_changes_do_not_multiply_without_bound() {
    let rule = |it| format!("http-request set-header X-{it} 1 if {{ req.fhdr(a-{it}) 1 }}\n");
    let rules: String = (0..8).map(rule).collect();
    let case = Case::of(&haproxy::with_rules(
        &(rules + "http-request deny if { path /a }"),
    ));
    case.expect("/a a-0:1 a-1:1 a-2:1 a-3:1 a-4:1 a-5:1 a-6:1 => 403");
    assert_eq!(case.listed("Missing"), [11, 12]);
}

#[test]
fn named_locations_that_redirect_to_each_other_do_not_multiply_without_bound() {
    let steps: String = ('A'..='T')
        .map(|letter| format!("if ($request_method = M{letter}) {{ return 418; }}"))
        .collect();
    let case = Case::of(&format!(
        "server {{ recursive_error_pages on; error_page 418 = @a; location / {{ return 418; }}
            location @a {{ {steps} proxy_pass http://app; }} }}"
    ));
    case.expect("/ => app\nMG / => 418");
}

#[test]
fn text_cannot_break_out_of_a_value_or_a_comment() {
    let case = Case::of("server { location \"/a\n[admin]\" { return 200 \"'\\\"\n[admin]\"; } }");
    assert!(case.imported.config.unwrap().admin.is_none());
}

#[test]
fn files_with_exchanged_words_give_a_message_or_a_valid_configuration() {
    let rules = haproxy::with_rules(haproxy::RULES);
    let samples = [nginx::LOCATIONS, nginx::VARIABLES, haproxy::BACKEND, &rules];
    let odd = [
        "", "\u{e4}", "$", "${", "''", "%[", "(", "~", "!", "0", "-1", "if", "/", "\\",
    ];
    let mut valid = 0;
    for round in 0..80_usize {
        let mut words: Vec<&str> = samples[round % 4]
            .split(' ')
            .filter(|it| !it.is_empty())
            .collect();
        for step in 1..3 {
            let (at, other) = (
                round * 7919 * step % words.len(),
                round * 104_729 % words.len(),
            );
            words[at] = if step == 1 {
                odd[round / 4 % odd.len()]
            } else {
                words[other]
            };
        }
        let (imported, _directory) = try_import(&[("old", &words.join(" "))]);
        if let Some(imported) = imported.ok().filter(|it| it.config.is_some()) {
            weir_config::load(&imported.text(), "new").unwrap();
            valid += 1;
        }
    }
    assert!(valid > 20, "{valid}");
}

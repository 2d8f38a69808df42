//! Secrets by origin: they stay hidden in a store, in the history, in an export and after a change.

use super::*;

const SITE: &str = "
    [[site]]
    name = 's'
    backends = '10.0.0.1:80'
    request.set_header = ['X-Shown: yes', 'X-A: ${secret:sesame}$']
    forward_auth.url = 'http://a:1/v?x=${secret:sesame}'
    [[site.route]]
    name = 'r'
    header = { name = 'x-b', value = '${secret:sesame}' }
    request.replace_header = { name = 'authorization', regex = '.+', with = 'sesame-2' }";

#[test]
fn origin_survives_a_store_a_trial_and_an_export_with_secrets() {
    let document = site(SITE);
    assert_hidden(&document);
    assert_eq!(stored(&document), document);
    assert_eq!(site(&to_toml(&Section::new(), &document)), document);

    let before = site("[[site]]\nname = 's'\nbackends = '10.0.0.1:80'");
    let terms = TrialTerms {
        percent: 10,
        duration: Duration::from_secs(60),
        keeps_if_unsure: false,
    };
    let with_trial = before.with_trial(&document, terms, Duration::ZERO).unwrap();
    assert_eq!(stored(&with_trial).on_trial().unwrap(), document);

    // weir 0.10 ignores the field, and must get the same hash.
    let mut ignored = before.clone();
    for (key, record) in with_trial.records_since(&before) {
        let record = String::from_utf8(record.unwrap())
            .unwrap()
            .replace("\"secrets\":", "\"unknown\":");
        ignored = ignored
            .with_records([(&*key, Some(record.as_bytes()))])
            .unwrap();
    }
    assert_eq!(ignored.on_trial().unwrap(), unmarked());
    assert_eq!(ignored.content_hash(), with_trial.content_hash());
}

#[test]
fn store_of_an_earlier_version_has_the_same_content_and_learns_from_the_file() {
    let file = split(SITE).unwrap();
    assert_eq!(unmarked().content_hash(), file.document.content_hash());
    assert!(!unmarked().lacks(&file));
    assert_eq!(inherit_secrets(unmarked(), &file.document), file.document);
    let rotated = changed(&unmarked(), merge(&SITE.replace("sesame", "sesame-new")));
    assert_hidden(&rotated);
}

#[test]
fn history_hides_what_has_become_a_secret_since() {
    let plain = SITE.replace("${secret:sesame}", "sesame");
    let marked = changed(&changed(&Document::default(), merge(&plain)), merge(SITE));
    let mut changes = marked.history().list(0).items;
    assert!(json!(changes).to_string().contains("sesame"));
    hide_past_values(&marked, &mut changes);
    let shown = json!(changes).to_string();
    assert!(
        !shown.contains("sesame") && shown.contains("x-b"),
        "{shown}"
    );
}

#[test]
fn export_without_secrets_keeps_them_and_is_never_stored_as_it_is() {
    let document = site(SITE);
    let export = to_toml(&Section::new(), &document.without_secrets());
    assert_eq!(changed(&document, merge(&export)), document);
    let moved = changed(&document, merge(&export.replace("//a:1", "//b:1")));
    assert_eq!(moved, site(&SITE.replace("//a:1", "//b:1")));
    for (old, new) in [
        ("X-A", "X-Other"),
        ("X-A: ", "X-A: Bearer "),
        ("x-b", "x-other"),
        ("name = \"s\"", "name = \"other\""),
    ] {
        let edited = changed(&document, merge(&export.replace(old, new)));
        assert!(errors(&edited)[0].contains("is hidden"), "{new}");
    }
}

#[test]
fn revoked_key_does_not_take_the_place_of_a_hidden_one() {
    let with = |first: &str, second: &str| {
        let test = |value| format!("{{ header = {{ name = 'x-api-key', value = '{value}' }} }}");
        format!("{SITE}\nnot = [{}, {}]", test(first), test(second))
    };
    let edited = changed(
        &site(&with("revoked", "kept")),
        merge(&with("(hidden)", "new")),
    );
    assert!(errors(&edited)[0].contains("is hidden"));
}

#[test]
fn secret_stays_one_when_it_is_replaced_renamed_or_brought_back() {
    let document = site(SITE);
    for op in [
        merge(&to_toml(&Section::new(), &unmarked())),
        patch(
            "sites/s",
            json!({"request": {"set_header": "X-A: sesame-new"}}),
        ),
        patch("sites/s/routes/r", json!({"header": {"name": "x-other"}})),
        patch(
            "sites/s/routes/r",
            json!({"request": {"replace_header": {"name": "x-c"}}}),
        ),
        delete("sites/s/routes/r"),
        delete("sites/s"),
    ] {
        let after = stored(&changed(&document, op));
        assert_hidden(&after);
        if after != document {
            let undone = changed(&after, Operation::Undo { change: None });
            assert_hidden(&undone);
            assert_eq!(undone.content_hash(), document.content_hash());
        }
    }
}

#[test]
fn right_and_wrong_guesses_need_an_admin() {
    let document = site(SITE);
    for guess in ["sesame", "wrong"] {
        let line = format!("X-A: {guess}$");
        for op in [
            patch("sites/s", json!({"request": {"set_header-": line}})),
            put("sites/s", json!({"request": {"set_header": line}})),
            put(
                "sites/s/routes/new",
                json!({"header": {"name": "x-b", "value": guess}}),
            ),
            patch(
                "sites/s",
                json!({"forward_auth": {"url": format!("{guess}:/(hidden)")}}),
            ),
            put(
                "sites/site_defaults",
                json!({"request": {"set_header": line}}),
            ),
            merge(&to_toml(&Section::new(), &unmarked()).replace("sesame", guess)),
        ] {
            assert!(
                probes_secrets(&document, std::slice::from_ref(&op)),
                "{op:?}"
            );
        }
        let fields = [("X_B".to_owned(), guess.to_owned())];
        assert!(tests_secret_condition(&document, "/", &fields));
    }
    assert!(!tests_secret_condition(&document, "/?a=1", &[]));
    let with_path = format!("{SITE}\ntarget = {{ part = 'path', value = '/${{secret:sesame}}' }}");
    assert!(tests_secret_condition(&site(&with_path), "/guess", &[]));
    for op in [
        merge(&to_toml(&Section::new(), &document.without_secrets())),
        put("sites/other", json!({"request": {"set_header": "X-A: 1"}})),
    ] {
        assert!(!probes_secrets(&document, &[op]));
    }
}

#[test]
fn edited_placeholder_needs_an_admin() {
    let document = site("[[site]]\nname = 's'\nrequest.set_header = 'X-Auth: sesame'");
    for (line, is_probe) in [("X-Auth: (hidden)", false), ("X-Auth: {a:(hidden)", true)] {
        let op = patch("sites/s", json!({"request": {"set_header": line}}));
        assert_eq!(probes_secrets(&document, &[op]), is_probe, "{line}");
    }
}

#[test]
fn keys_of_several_issuers_are_sealed() {
    let document = with_issuers(&[("a", "sesame-a"), ("b", "sesame-b")]);
    let vault = Vault::new(&[[7; 32]]);
    let writes = document.sealed_records_since(&Document::default(), &vault, || [1; NONCE_BYTES]);
    let records = writes
        .iter()
        .map(|(key, record)| (&**key, record.as_deref()));
    let sealed = Document::default().with_records(records).unwrap();
    assert!(!to_toml(&Section::new(), &sealed).contains("sesame"));
    assert_eq!(sealed.opened(&vault), Ok(document));
}

#[test]
fn hidden_keys_stay_with_their_issuer() {
    let (a, b) = (("a", "sesame-a"), ("b", "sesame-b"));
    let hidden = |issuer| (issuer, "(hidden)");
    for (before, written, after) in [
        (&[a, b][..], &[hidden("b")][..], &[b][..]),
        (&[a, b], &[hidden("b"), hidden("a")], &[b, a]),
        (&[b], &[a, hidden("b")], &[a, b]),
        (&[a], &[hidden("b")], &[hidden("b")]),
        (&[a, ("a", "sesame-2")], &[hidden("a")], &[hidden("a")]),
    ] {
        let file = to_toml(&Section::new(), &with_issuers(written));
        assert_eq!(
            changed(&with_issuers(before), merge(&file)).value(&path("sites/s")),
            with_issuers(after).value(&path("sites/s"))
        );
    }
}

fn with_issuers(issuers: &[(&str, &str)]) -> Document {
    let mut text = "[[site]]\nname = 's'\n".to_owned();
    for (issuer, keys) in issuers {
        text += &format!("[[site.jwt]]\nissuer = '{issuer}'\nkeys = '{keys}'\n");
    }
    site(&text)
}

fn site(text: &str) -> Document {
    split(text).unwrap().document
}

/// Returns the objects as weir 0.10 has them.
fn unmarked() -> Document {
    site(&SITE.replace("${secret:sesame}", "sesame"))
}

fn merge(text: &str) -> Operation {
    let file = split(text).unwrap();
    Operation::Merge { file, prune: true }
}

fn changed(document: &Document, op: Operation) -> Document {
    let ops = [op];
    let stamp = ChangeStamp {
        author: ChangeAuthor::user("a"),
        node: "n".into(),
        epoch: document.history().list(0).items.len() as u64 + 2,
        at: Duration::ZERO,
    };
    let changed = document.changed(&ops, Duration::ZERO).unwrap();
    changed.recorded(document, &ops, stamp)
}

fn stored(document: &Document) -> Document {
    let writes = document.records_since(&Document::default());
    let writes = writes
        .iter()
        .map(|(key, record)| (&**key, record.as_deref()));
    Document::default().with_records(writes).unwrap()
}

#[track_caller]
fn assert_hidden(document: &Document) {
    for text in [
        to_toml(&Section::new(), &document.without_secrets()),
        json!(document.whole(&path("sites/s"))).to_string(),
        json!(document.history().list(0)).to_string(),
        format!("{document:?}"),
    ] {
        assert!(!text.contains("sesame"), "{text}");
    }
}

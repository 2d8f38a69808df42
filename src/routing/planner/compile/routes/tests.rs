//! Shard rules route by content alone: every node with the same configuration agrees.

use std::time::Duration;

use proptest::prelude::*;
use weir_balance::table::Table;
use weir_base::epoch::Epoch;

use super::*;
use crate::compile::{Resolved, plan};
use crate::explain::HypotheticalRequest;

const RULES: &str = r#"
hash_seed = 7
[[listener]]
name = "web"
address = "127.0.0.1:80"
[[site]]
shard = "by-region"
[[shard]]
name = "by-region"
key = { header = "x-region" }
map = [{ key = "a", shard = "joined" }, { key = "b", shard = "by-form" }]
default = { shard = "by-tenant" }
missing = { shard = "by-form" }
[[shard]]
name = "joined"
key = [{ header = "x-tenant" }, { json = "/id" }]
hash = { algorithm = "maglev", groups = [{ group = "one" }, { shard = "by-tenant" }] }
missing = { shard = "by-tenant" }
malformed = { group = "two" }
[[shard]]
name = "by-form"
key = { form = "id" }
modulo = ["one", "two", { shard = "by-tenant" }]
missing = { group = "three" }
[[shard]]
name = "by-tenant"
key = { grpc_metadata = "x-tenant" }
hash = { groups = [{ group = "one" }, { group = "two", weight = 2 }, { group = "three" }] }
missing = { group = "one" }
"#;

/// Returns the table of a node that had other groups before, so that its slots differ.
fn table(epochs: u64) -> Arc<Table> {
    let group =
        |name: &str| format!("[[group]]\nname = \"{name}\"\nbackends = [\"127.0.0.1:1\"]\n");
    let mut registry = Registry::new(1);
    for epoch in 1..epochs {
        let text = format!(
            "[[site]]\ngroup = \"g{epoch}\"\n[[listener]]\nname = \"web\"\n\
             address = \"127.0.0.1:80\"\n{}",
            group(&format!("g{epoch}"))
        );
        let config = weir_config::load(&text, "t").unwrap();
        let _ = plan(
            &config,
            &Resolved::default(),
            Epoch::from_revision(epoch),
            &mut registry,
        );
    }
    let text = format!("{RULES}{}", ["one", "two", "three"].map(group).concat());
    let config = weir_config::load(&text, "t").unwrap_or_else(|errors| panic!("{errors}"));
    plan(
        &config,
        &Resolved::default(),
        Epoch::from_revision(epochs),
        &mut registry,
    )
    .table
}

/// Generates short values with characters that are special in JSON or forms.
fn value() -> impl Strategy<Value = String> {
    "[ab|%&;=+\"{}0-9]{0,4}"
}

fn request() -> impl Strategy<Value = HypotheticalRequest> {
    let regions = prop::sample::select(vec!["a", "a", "b", "c"]);
    let kinds = prop::sample::select(vec!["application/x-www-form-urlencoded", "text/plain"]);
    let body = (any::<bool>(), value()).prop_map(|(is_form, value)| {
        if is_form {
            format!("x=1&id={value}")
        } else {
            format!("{{\"id\": \"{value}\"}}")
        }
    });
    (regions, kinds, value(), body).prop_map(|(region, kind, tenant, body)| {
        let fields = [
            ("x-region", region),
            ("content-type", kind),
            ("x-tenant", &tenant),
        ];
        let fields = fields.map(|(name, value)| (name.to_owned(), value.to_owned()));
        HypotheticalRequest {
            fields: fields.into(),
            body: body.into_bytes(),
            ..HypotheticalRequest::default()
        }
    })
}

proptest! {
    #[test]
    fn same_content_goes_to_the_same_group_on_every_node(
        requests in prop::collection::vec(request(), 50),
    ) {
        thread_local! {
            static TABLES: [Arc<Table>; 2] = [table(1), table(5)];
        }
        let group_on = |node: usize, request: &HypotheticalRequest| {
            TABLES.with(|tables| {
                let table = &tables[node];
                let now = Duration::from_secs(node as u64);
                let route = table.follow(ShardIndex(0), request, now).unwrap();
                route.group.map(|group| Arc::clone(table.group(group).shared_name()))
            })
        };
        for request in &requests {
            prop_assert_eq!(group_on(0, request), group_on(1, request), "{:?}", request);
        }
    }
}

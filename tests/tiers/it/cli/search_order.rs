//! A search puts its exact matches first, so that no limit cuts them off.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::support::{
    admin::{get, id_of, list_all},
    client::Req,
    keys::records,
    proxy::Proxy,
    upstream::Upstream,
};

const EXACT: usize = 10;

/// Starts a proxy with [`EXACT`] records of the order `A-5`, and `partial` ones that contain it.
fn start(upstream: &Upstream, partial: usize) -> Proxy {
    let proxy = Proxy::builder(upstream)
        .defaults("reference = ['json:/order_id']")
        .start();

    let orders = (0..partial)
        .map(|number| format!("A-5{number}"))
        .chain(vec!["A-5".to_owned(); EXACT]);
    for (number, order) in orders.enumerate() {
        let body = json!({ "order_id": order }).to_string();
        let request = Req::pay(&format!("k{number}")).body(body);
        proxy.send(&request).assert_executed(201);
    }
    proxy
}

fn leading_exact_matches(records: &[Value]) -> usize {
    let is_exact = |record: &&Value| record["references"]["json:/order_id"] == "A-5";
    records.iter().take_while(is_exact).count()
}

#[test]
fn page_ends_with_its_partial_matches_unless_they_are_omitted() {
    let upstream = Upstream::payments();
    let proxy = start(&upstream, 20);

    let page = get(&proxy, "/records?search=a-5").json();
    assert_eq!(
        leading_exact_matches(page["records"].as_array().unwrap()),
        EXACT
    );
    assert_eq!(page["partial_matches"], 20);

    let exact = list_all(&proxy, "search=a-5&exact=true");
    assert_eq!((exact.len(), leading_exact_matches(&exact)), (EXACT, EXACT));

    let id = id_of(&exact[0]);
    for (text, partial_matches) in [(&id[..], 0), (&id[..12], 1), ("", 0)] {
        let page = get(&proxy, &format!("/records?search={text}")).json();
        assert_eq!(page["partial_matches"], partial_matches, "{text}");
    }
}

#[test]
fn list_begins_with_the_exact_matches_of_every_page_and_loses_no_other() {
    // The command holds all partial matches of the first store in memory, but not of the second.
    for partial in [200, 1500] {
        let upstream = Upstream::payments();
        let proxy = start(&upstream, partial);

        let all = records(&proxy, &["--search", "a-5"]);
        assert_eq!(leading_exact_matches(&all), EXACT);
        assert_eq!(all.len(), EXACT + partial);
        assert_eq!(BTreeSet::from_iter(all.iter().map(id_of)).len(), all.len());

        let first = records(&proxy, &["--search", "a-5", "--limit", "11"]);
        assert_eq!((first.len(), leading_exact_matches(&first)), (11, EXACT));
    }
}

//! The public surface may only grow. `surface.txt` has one line for each name that users rely on.
//!
//! `UPDATE=1` adds new lines, and never removes one. To rename something, keep its old name working:
//! see `broker/base/src/old_names.rs`.

mod declared;
#[path = "../../shared/inventory.rs"]
mod inventory;
mod observed;

use std::collections::BTreeSet;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/surface/surface.txt");

type Lines = BTreeSet<String>;

#[tokio::test(flavor = "multi_thread")]
async fn the_public_surface_only_grows() {
    let mut provided = declared::lines();
    provided.extend(Box::pin(observed::lines()).await);
    let mut promised: Lines =
        std::fs::read_to_string(FILE).unwrap().lines().map(Into::into).collect();
    if std::env::var_os("UPDATE").is_some() {
        promised.extend(provided.iter().cloned());
        std::fs::write(FILE, text_of(promised.iter())).unwrap();
    }
    let gone = text_of(promised.difference(&provided));
    assert!(
        gone.is_empty(),
        "removed or renamed, but users rely on it (see broker/base/src/old_names.rs):\n{gone}"
    );
    let new = text_of(provided.difference(&promised));
    assert!(
        new.is_empty(),
        "not in surface.txt: run `UPDATE=1 cargo test-broker cluster surface`\n{new}"
    );
}

fn text_of<'l>(lines: impl Iterator<Item = &'l String>) -> String {
    lines.flat_map(|line| [line, "\n"]).collect()
}

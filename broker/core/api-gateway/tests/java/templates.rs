//! Generates templates from the grammar of Velocity.

use crate::{Case, compare};

#[test]
fn templates_have_the_output_of_velocity() {
    compare(|random| {
        let path = random.pick(&["$.room", "$.missing"]);
        let mut template = format!("$input.path('{path}')");
        if random.one_in(2) {
            template.insert_str(0, "Room: ");
        }
        Case { template, body: r#"{"room":"lobby"}"#.to_owned() }
    });
}

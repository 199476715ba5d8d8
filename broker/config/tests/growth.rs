//! Checking a file costs no more than its size, whatever its findings are. The cost is the number
//! of allocations, which does not depend on the machine's speed.

use std::alloc::System;
use std::path::Path;

use posthorn_config::check_definitions;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const BACKEND: &str = "integration_type: HTTP_EVENT, integration_uri: 'http://127.0.0.1:1'";

/// This is the only test, because the allocator counts for all threads.
#[test]
fn ten_times_the_routes_take_about_ten_times_the_allocations() {
    for (kind, route, integration, findings_per_route) in [
        ("plain", "", "", 0),
        ("warnings", "", "credentials_arn: 'arn:aws:iam::123456789012:role/api'", 1),
        ("errors", "request_models: { $default: Missing }", "", 1),
        ("quotes", "operation_name: 1.10", "timeout_in_millis: '500'", 0),
    ] {
        let allocations = |routes: usize| {
            let text = api_file(routes, route, integration);
            let region = Region::new(ALLOCATOR);
            let findings = check_definitions(Path::new("api.yaml"), &text);
            let allocations = region.change().allocations;

            let findings = findings.unwrap_or_else(|errors| errors.0);
            assert_eq!(findings.len(), routes * findings_per_route, "{kind}: {findings:?}");
            assert!(findings.iter().all(|finding| finding.place.is_some()), "{kind}");
            allocations
        };
        // The first check also builds the schemas.
        allocations(1);
        let small = allocations(20);
        let large = allocations(200);
        assert!(large < 12 * small, "{kind}: {small} and {large} allocations");
    }
}

/// Returns an API with an integration for each route. `route` and `integration` are further
/// settings of each.
fn api_file(routes: usize, route: &str, integration: &str) -> String {
    let mut text = "apis:\n  shop:\n    stages: { prod: { clients: [plain] } }\n".to_owned();
    text += "    routes:\n";
    for number in 0..routes {
        text += &format!("      r{number}: {{ target: integrations/i{number}, {route} }}\n");
    }
    text += "    integrations:\n";
    for number in 0..routes {
        text += &format!("      i{number}: {{ {BACKEND}, {integration} }}\n");
    }
    text
}

//! Runs each scenario at its smoke size. It must succeed and count something. Speed is never checked.

use std::process::Command;

/// Declares a test for each command line, with a part of the name of rows whose value must not be 0.
macro_rules! scenarios {
    ($($test:ident: $arguments:literal => $rows:expr,)*) => {
        const COMMAND_LINES: &[&str] = &[$($arguments),*];
        $(#[test]
        fn $test() {
            check($arguments, &$rows);
        })*
    };
}

scenarios! {
    connects_counts_handshakes: "connects" => ["connects, 3 nodes"],
    posts_counts_deliveries: "posts" => ["posts of 64 bytes"],
    latency_times_posts: "latency" => ["until received"],
    groups_counts_deliveries: "groups" => ["deliveries to"],
    messages_counts_echoes: "messages" => ["messages, in and out"],
    // So few connections may fit into memory that a node already has. The scenario itself checks their number.
    idle_opens_connections: "idle" => [],
    socket_memory_measures_buffers: "socket-memory" => ["default buffers"],
    churn_measures_memory: "churn" => ["memory until"],
    recovery_times_both_losses: "recovery" => ["leader lost", "node lost"],
    moves_times_returns: "moves" => ["deliveries to", "nodes restart", "nodes are killed"],
    values_counts_updates: "values" => ["updates of", "a new client"],
    json_compares_costs: "json" => ["JSON to gRPC"],
    cells_compares_posts: "cells" => ["further round trips", "within a cell", "across to within"],
    overload_counts_deliveries: "overload" => ["callers"],
    peers_counts_calls: "peers --only fan-out,calls,leader,idle,memory" => ["a delivery", "at once"],
    peers_measures_production: "peers --only production" => ["unary-", "jwt-", "sigv4-", "stream-", "lambda-"],
    history_counts_messages: "history" => ["streams"],
    many_nodes_counts_connects: "many-nodes" => ["connections to", "a post to any"],
    entries_times_connects_and_posts: "entries" => ["connects meanwhile", "posts meanwhile"],
    growth_compares_two_sizes: "growth" => ["check warnings", "apis restore", "groups list"],
    large_node_delivers_large_messages: "large-node --payload-bytes 100000 --broadcast-s 0" => LARGE_NODE,
    large_node_survives_a_kill: "large-node --reliable --ending kill" => LARGE_NODE,
    large_node_survives_a_drain: "large-node --reliable --ending drain" => LARGE_NODE,
    large_node_times_deployments: "large-node --reliable --deployments 3" => ["until live", "kept their connection"],
    large_node_survives_a_kill_with_many_workers: "large-node --reliable --ending kill --workers 32" => LARGE_NODE,
    large_node_works_with_sockets: "large-node --reliable --sockets" => LARGE_NODE,
}

const LARGE_NODE: [&str; 5] =
    ["posts from", "could use", "deliveries of", "a post, until received", "kept their connection"];

#[test]
fn every_scenario_has_a_test() {
    let help = run("-h");
    let (_, list) = help.split_once("[possible values: ").unwrap();
    let (list, _) = list.split_once(']').unwrap();
    // The stage of the same name runs `instructions` at its full size.
    let is_small = |scenario: &&str| !["all", "instructions"].contains(scenario);
    for scenario in list.split(',').map(str::trim).filter(is_small) {
        let is_tested = COMMAND_LINES.iter().any(|line| line.split(' ').next() == Some(scenario));
        assert!(is_tested, "add a test for {scenario}");
    }
}

fn check(arguments: &str, rows: &[&str]) {
    let table = run(arguments);
    for row in rows {
        let values: Vec<_> = table.lines().filter_map(|line| value_of(line, row)).collect();
        assert!(!values.is_empty(), "no row has `{row}`:\n{table}");
        assert!(values.iter().all(|value| value.is_normal()), "`{row}` has {values:?}:\n{table}");
    }
}

/// The first number in the second column, if the first column has this text.
fn value_of(line: &str, row: &str) -> Option<f64> {
    let mut columns = line.split("  ").filter(|column| !column.is_empty());
    columns.next().filter(|name| name.contains(row))?;
    columns.next()?.split(' ').find_map(|word| word.replace(',', "").parse().ok())
}

fn run(arguments: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_posthorn-load"));
    // With this variable, the program would build the broker again, with other features.
    command.env_remove("CARGO").arg("--smoke").args(arguments.split(' '));
    let output = command.output().expect("the program can be started");
    let [table, log] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{arguments}: {}\n{log}{table}", output.status);
    table.into_owned()
}

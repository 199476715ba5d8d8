//! The rows of the scenario: each kind of input, with the steps that are measured for it.

use std::fmt;

use serde_json::{Value, json};

use self::Action::{Call, Calls, Command, Connect, Rejected, Scrape, Start, StartEmpty};
use self::Step::{Once, Repeated};
use crate::growth::files::{self, Files};

/// The hub `chat/live`. The group `log` has a history, and `fleet` has latest values.
const HUB: &str = "apis:
  chat:
    stages:
      live:
        clients: [hub]
        history:
          - { groups: log, bytes_max: 33554432, age_max_s: 3600 }
          - { groups: fleet, keep: latest }
";
const GRANT: &str = "deployed_apis: { 'shop*': { apis_max: 100 } }\n";

/// One thing whose number grows.
pub struct Input {
    pub name: &'static str,
    /// The usual number.
    pub size: usize,
    pub nodes: usize,
    /// The end of the nodes' configuration.
    pub apis: &'static str,
    pub files: fn(usize) -> Files,
    /// They run in this order, in one cluster.
    pub steps: &'static [Step],
}

pub enum Step {
    /// It changes something.
    Once(Action),
    Repeated(Action),
}

pub enum Action {
    /// The arguments of a command that succeeds. `HUB` stands for the options that name the hub.
    Command(&'static str),
    /// The arguments of a command that rejects its input.
    Rejected(&'static str),
    /// A method, and its request as JSON.
    Call(&'static str, &'static str),
    /// Calls a method once for each number below the size: the row's name, the method, and the
    /// request for a number.
    Calls(&'static str, &'static str, fn(usize) -> Value),
    Scrape,
    /// Starts the nodes. Those that run are killed first.
    Start,
    /// Like `Start`, but with empty disks.
    StartEmpty,
    /// Opens clients of the user `ann`: this many, or else as many as the size says.
    Connect(Option<usize>),
}

pub const INPUTS: &[Input] = &[
    Input {
        name: "routes in a file",
        size: 300,
        nodes: 1,
        apis: "api_files: [warnings.yaml]\n",
        files: files::routes,
        steps: &[
            Repeated(Command("check plain.yaml")),
            Repeated(Command("check warnings.yaml")),
            Repeated(Rejected("check errors.yaml")),
            Repeated(Command("check models.yaml")),
            Repeated(Command("check quotes.yaml")),
            Repeated(Command("check plain.yaml --for-release 0.9.0")),
            Repeated(Command("import template.json")),
            Repeated(Command("config print node-0.yaml")),
            Once(Start),
            Repeated(Scrape),
            Repeated(Call("AdminService/ListApis", "{}")),
            Repeated(Command("cluster diff")),
        ],
    },
    Input {
        name: "APIs in files",
        size: 50,
        nodes: 1,
        apis: "api_files: [folder]\n",
        files: files::apis,
        steps: &[
            Repeated(Command("check apis.yaml")),
            Repeated(Command("check folder")),
            Once(Start),
            Repeated(Scrape),
            Repeated(Call("AdminService/ListApis", "{}")),
            Repeated(Call("AdminService/GetTraffic", r#"{"apiId":"shop0"}"#)),
            Repeated(Command("cluster status")),
            Once(Command("cluster bundle")),
        ],
    },
    Input {
        name: "deployed routes",
        size: 30,
        nodes: 1,
        apis: GRANT,
        files: files::routes,
        steps: &[
            Once(Start),
            Once(Command("deploy plain.yaml")),
            Once(Command("deploy warnings.yaml")),
            Once(Command("deploy models.yaml")),
            Repeated(Command("apis get shop/prod")),
            Once(Command("rollback shop/prod")),
            Once(Command("apis remove shop/prod --yes")),
        ],
    },
    Input {
        name: "deployed APIs",
        size: 10,
        nodes: 1,
        apis: GRANT,
        files: files::apis,
        steps: &[
            Once(Start),
            Once(Command("deploy apis.yaml")),
            Repeated(Command("apis list")),
            Repeated(Scrape),
            Once(Command("apis export --output export.json")),
            Repeated(Command("check export.json")),
            Once(Start),
            Once(StartEmpty),
            Once(Command("apis restore export.json")),
        ],
    },
    Input {
        name: "bans",
        size: 300,
        nodes: 1,
        apis: HUB,
        files: files::none,
        steps: &[
            Once(Start),
            Once(Calls("block each", "BanService/BlockClients", block)),
            Once(Connect(Some(20))),
            Repeated(Command("bans list")),
            Once(Command("bans lift HUB --user user0")),
            Once(Command("apis export --allow-no-stages --output export.json")),
            Once(Start),
            Once(StartEmpty),
            Once(Command("apis restore export.json")),
        ],
    },
    Input {
        name: "clients",
        size: 1000,
        nodes: 2,
        apis: HUB,
        files: files::none,
        steps: &[
            Once(Start),
            Once(Connect(None)),
            Once(Command("groups add HUB --all room")),
            Repeated(Command("groups list HUB --group room")),
            Repeated(Command("groups list HUB --user ann")),
            Repeated(Command("groups count HUB")),
            Repeated(Command("connections list")),
            Repeated(Command("publish HUB --group room hello")),
            Repeated(Command("publish HUB --user ann hello")),
            Repeated(Call(
                "GroupService/SetTags",
                r#"{"audience":{"apiId":"chat","stage":"live","group":"room"},"tags":{"a":"b"}}"#,
            )),
            Repeated(Call("AdminService/ListGroups", r#"{"apiId":"chat","stage":"live"}"#)),
            Repeated(Command("top")),
            Repeated(Command("failures")),
            Repeated(Command("cluster status")),
            Repeated(Scrape),
            Once(Command("groups remove HUB --all room")),
            Once(Command("groups close HUB --all")),
        ],
    },
    Input {
        name: "groups of a client",
        size: 100,
        nodes: 1,
        apis: HUB,
        files: files::none,
        steps: &[
            Once(Start),
            Once(Connect(Some(1))),
            Once(Calls("join each", "GroupService/AddToGroups", join)),
            Repeated(Call("AdminService/ListGroups", r#"{"apiId":"chat","stage":"live"}"#)),
            Once(Command("bans block HUB --user ann")),
        ],
    },
    Input {
        name: "stored messages",
        size: 300,
        nodes: 1,
        apis: HUB,
        files: files::none,
        steps: &[
            Once(Start),
            Once(Calls("publish each", "GroupService/Publish", append)),
            Repeated(Command("history read HUB --group log")),
            Once(Calls("set each value", "GroupService/Publish", set_value)),
            Repeated(Command("history values HUB --group fleet")),
            Once(Command("history delete HUB --group log")),
        ],
    },
];

fn block(number: usize) -> Value {
    json!({ "apiId": "chat", "stage": "live", "userId": format!("user{number}"), "durationS": 3600 })
}

fn join(number: usize) -> Value {
    json!({ "audience": audience("userId", "ann"), "groups": [format!("group{number}")] })
}

fn append(number: usize) -> Value {
    json!({ "audience": audience("group", "log"), "text": number.to_string() })
}

fn set_value(number: usize) -> Value {
    json!({ "audience": audience("group", "fleet"), "key": number.to_string(), "text": "here" })
}

fn audience(kind: &str, name: &str) -> Value {
    json!({ "apiId": "chat", "stage": "live", kind: name })
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Command(arguments) | Rejected(arguments) => f.write_str(&arguments.replace(" HUB", "")),
            Call(name, _) | Calls(name, ..) => f.write_str(name),
            Scrape => f.write_str("/metrics"),
            Start => f.write_str("start"),
            StartEmpty => f.write_str("start with an empty disk"),
            Connect(Some(clients)) => write!(f, "connect {clients}"),
            Connect(None) => f.write_str("connect each"),
        }
    }
}

# The data of flags.rs.

# Valid values, by the ID of the argument, which may follow a command. No connection and no node has these IDs, so no command changes the cluster.
values:
  api: "{api}"
  edge: "{edge}"
  admin: "{admin}"
  url: "ws://{edge}/dev"
  config: "{config}"
  files: "{root}/chaos-tests/tests/cluster/import/terraform-state.json"
  ip: "{ip}"
  base_port: "{busy_base_port}"
  api_id: dev
  stage: dev
  group: room
  history values group: prices
  groups: room
  filter: true and userId eq 'ann'
  message: hello
  connection_id: AAAAAAAAAAAAAAAAAAAAAA
  node: "7"
  cluster: test
  dir: certs
  folder: pages
  shell: bash
  for_release: 0.8.0
  definitions: "0000000000000000"
  timeout_s: "0"
  user: nobody
  duration_s: 1s
  to_cell: "1"
  history read cell: "0"
  # `deploy` creates this stage, and `apis remove` is the last to use it.
  deploy file: "{root}/docs/examples/greeting.yaml"
  stages: prod
  stage_path: greeting/prod
  apis restore files: "{root}/broker/tests/cli/export.json"
  apis restore api_id: shop

# The arguments that a command gets beside its required ones. `dev` ends because a port is in use.
also:
  dev: [ip, base_port]
  token: [config]
  deploy: [file, stages]
  cluster wait: [definitions, timeout_s]
  bans block: [user]
  bans lift: [user]
  publish: [message, filter]
  groups add: [filter]
  groups remove: [filter]
  groups close: [filter]
  history read: [group]
  history values: [group]
  history delete: [group]

# These would not end with valid arguments, so they get only those that the parser rejects.
# `check` reads the file like `serve`, and `groups list` has the arguments of `groups watch`.
# `cluster test` needs the configuration of the chart, so the suite `deploy` makes its mistakes.
endless: [serve, groups watch, cluster test]

# The slips that a command does not report, by reason.
silent:
  It is a text that is passed on:
    - empty,unknown post message
    - empty,unknown publish message
    - empty,unknown --reason
    - unknown --note
    - unknown publish --event
    - unknown publish --idempotency-key
  Groups and users need not exist, and the command prints how many connections it has reached:
    - unknown --group
    - unknown --user
    - unknown groups add groups
    - unknown groups remove groups
  The file or folder is created:
    - unknown apis export --output
    - unknown folder
    - unknown certs --dir
    - unknown cluster bundle --dir
    - unknown dev --data-dir
  It narrows a search that changes nothing, and failures can be of stages that do not exist:
    - empty,unknown failures text
    - empty,unknown failures --api-id
    - empty,unknown failures --stage
    - empty,unknown failures --route

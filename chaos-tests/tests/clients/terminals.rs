//! The command line in a terminal and in shells.

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::process::binary;
use posthorn_chaos::tools;

#[test]
fn terminals_get_colours_unless_no_color_is_set() {
    tools::installed("script");
    let said = |no_color: &str| {
        let failing = format!("{} health --admin 127.0.0.1:1", binary().display());
        let mut script = std::process::Command::new("script");
        script.args(["-qec", &failing, "/dev/null"]).env("NO_COLOR", no_color);
        String::from_utf8(script.output().unwrap().stdout).unwrap()
    };
    assert!(said("").starts_with("\x1b[31mposthorn:\x1b[0m cannot reach"), "{:?}", said(""));
    assert!(said("1").starts_with("posthorn: cannot reach"), "{:?}", said("1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_terminal_must_confirm_the_removal_of_a_stage() {
    tools::installed("script");
    let grant = "deployed_apis: { chat: { allow_anonymous: true } }\n";
    let cluster = Cluster::of(1).apis(grant).start().await;
    let folder = tempfile::tempdir().unwrap();
    let api = "apis: { chat: { stages: { dev: {}, prod: {} } } }";
    std::fs::write(folder.path().join("chat.yaml"), api).unwrap();
    let run = |arguments: &str, typed: &str| {
        let command =
            format!("{} {arguments} --api {}", binary().display(), cluster.node(0).at("api"));
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", r#"echo "$1" | script -qec "$0" /dev/null"#, &command, typed]);
        let output = shell.current_dir(folder.path()).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    for (arguments, typed, code, said) in [
        ("deploy chat.yaml --stage dev --stage prod", "", 0, "is live"),
        ("apis remove chat/dev", "no", 1, "chat/dev was not removed"),
        ("apis remove chat/dev --yes", "no", 0, "removed chat/dev"),
        ("apis remove chat/prod", "yes", 0, "the last stage"),
    ] {
        let (status, output) = run(arguments, typed);
        assert!(status == Some(code) && output.contains(said), "{arguments}: {output}");
    }
}

#[test]
fn bash_completes_commands_options_and_values() {
    tools::installed("bash");
    for (words, expected) in [
        ("posthorn clu", "cluster"),
        ("posthorn cluster sta", "status"),
        ("posthorn connections list --lin", "--linearizable"),
        ("posthorn post --wait-for ans", "answered"),
        ("posthorn completions fi", "fish"),
    ] {
        let script = r#"
            source <("$POSTHORN" completions bash)
            read -ra COMP_WORDS <<< "$WORDS"
            COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            "$(complete -p posthorn | sed -E 's/.*-F ([^ ]+).*/\1/')" \
                posthorn "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
            echo "${COMPREPLY[@]}"
        "#;
        let mut bash = std::process::Command::new("bash");
        bash.args(["--norc", "-c", script]).env("POSTHORN", binary()).env("WORDS", words);
        let output = bash.output().unwrap();
        let (reported, error) =
            (String::from_utf8(output.stdout), String::from_utf8(output.stderr));
        assert_eq!(reported.unwrap().trim(), expected, "{words}: {error:?}");
    }
    for shell in ["zsh", "fish", "elvish", "powershell"] {
        let output =
            std::process::Command::new(binary()).args(["completions", shell]).output().unwrap();
        assert!(output.status.success() && !output.stdout.is_empty(), "{shell}");
    }
}

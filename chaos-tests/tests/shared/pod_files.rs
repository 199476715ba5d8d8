//! Gives a process the files, variables and arguments that Kubernetes would give a pod of the rendered chart.

use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use posthorn_chaos::process::binary;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

pub struct PodFiles {
    root: TempDir,
    container: Value,
}

impl PodFiles {
    /// Mounts the volumes of the object of this kind. `objects` must include its ConfigMaps and Secrets.
    pub fn of(kind: &str, objects: &[Value]) -> PodFiles {
        let owner = objects.iter().find(|object| object["kind"] == kind).expect(kind);
        let pod = owner.pointer("/spec/template/spec").unwrap_or(&owner["spec"]);
        let root = TempDir::with_prefix("posthorn-").expect("a folder can be created");
        let files = PodFiles { root, container: pod["containers"][0].clone() };
        for mount in list(&files.container["volumeMounts"]) {
            let folder = files.path(text(&mount["mountPath"]));
            std::fs::create_dir_all(&folder).expect("a folder can be created");
            let volume = list(&pod["volumes"]).find(|volume| volume["name"] == mount["name"]);
            for (name, content) in volume.into_iter().flat_map(|one| contents(one, objects)) {
                std::fs::write(folder.join(name), content).expect("a file can be written");
            }
        }
        let file = files.path("/etc/posthorn/posthorn.yaml");
        let config = std::fs::read_to_string(&file).expect("the pod has a configuration");
        std::fs::write(file, files.relocated(&config)).expect("a file can be written");
        files
    }

    pub fn path(&self, in_pod: &str) -> PathBuf {
        self.relocated(in_pod).into()
    }

    pub fn command(&self) -> Command {
        let mut command = Command::new(binary());
        command.args(list(&self.container["args"]).map(|word| self.relocated(text(word))));
        for variable in list(&self.container["env"]) {
            command.env(text(&variable["name"]), text(&variable["value"]));
        }
        command.kill_on_drop(true);
        command
    }

    fn relocated(&self, text: &str) -> String {
        let root = self.root.path().display();
        text.replace("/var/lib/", "/etc/lib/").replace("/etc/", &format!("{root}/"))
    }
}

/// The names and contents of a volume's files.
fn contents(volume: &Value, objects: &[Value]) -> Vec<(String, String)> {
    if let Some(projected) = volume.get("projected") {
        return list(&projected["sources"]).flat_map(|one| contents(one, objects)).collect();
    }
    let (kind, source) = match volume.get("secret") {
        Some(secret) => ("Secret", secret),
        None => ("ConfigMap", &volume["configMap"]),
    };
    let name = source.get("secretName").unwrap_or(&source["name"]);
    let is_named = |object: &&Value| object["kind"] == kind && object["metadata"]["name"] == *name;
    let Some(object) = objects.iter().find(is_named) else {
        assert_eq!(source["optional"], true, "nothing creates the {kind} {name}");
        return Vec::new();
    };
    let mut files = Vec::new();
    for (key, value) in object["data"].as_object().expect("it has data") {
        let mut content = text(value).to_owned();
        if kind == "Secret" {
            content = String::from_utf8(STANDARD.decode(content).expect("base64")).expect("UTF-8");
        }
        match list(&source["items"]).find(|item| item["key"] == *key) {
            Some(item) => files.push((text(&item["path"]).to_owned(), content)),
            None if source["items"].is_null() => files.push((key.clone(), content)),
            None => (),
        }
    }
    files
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("expected a string: {value}"))
}

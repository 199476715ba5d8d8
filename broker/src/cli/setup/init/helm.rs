//! `posthorn init --helm`: writes the values for the Helm chart, and a manifest with the Kubernetes
//! Secrets that the values name.
//!
//! The values contain no secret, so they can be committed. The key of the certificate authority and
//! the operator's token stay in the local folder, and are in no Secret.
//!
//! A *grant* says what the APIs that a team deploys may call and read.

use std::collections::BTreeMap;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use posthorn_base::text_file;
use posthorn_config::Config;
use posthorn_fabric::Authority;
use posthorn_tls::PEM_BYTES_MAX;
use posthorn_types::hash::Sha256;
use posthorn_types::ids::{ClusterName, NodeId};
use serde_json::{Value, json};

use super::grant::GrantArguments;
use super::{
    APIS, AUTHORITY, BACKEND_TOKEN, CERTIFICATE_DAYS, CONFIG, DEFAULT_NAME, EVENTS_KEY, HUB_KEY,
    InitArguments, InitError, METRICS_TOKEN, OPERATOR_TOKEN, apis_text, conflicting_file,
    display_path, random, read_or_create, secrets_json, secrets_text, trust_text, urls_text,
    voters_among,
};
use crate::cli::setup::secret;
use crate::cli::{cluster_name, print};

const VALUES: &str = "values.yaml";
const MANIFEST: &str = "secrets/kubernetes.json";
const TEST_KEY: &str = "secrets/test.key";
/// The folder with the nodes' certificates, in which `posthorn certs` can renew them.
const CERTIFICATES: &str = "secrets/authority/nodes";
/// The release that is installed first, and the one that replaces it in `docs/cells.md`. The
/// Services of each can lead to the nodes of the other, so both share one certificate.
const RELEASES: [&str; 2] = ["posthorn", "posthorn-b"];
/// The chart's default for `certificates.nodesMax`.
const CERTIFICATES_MIN: u8 = 5;
/// The arguments that have no meaning for the chart.
const NON_HELM_ARGUMENTS: [&str; 4] = ["hosts", "id", "others", "like"];
/// The name of the Secret with the secrets of deployed APIs.
const GRANT_SECRET: &str = "posthorn-deployed";
/// Where the pods mount the Secret with the keys.
const KEYS_MOUNT_PATH: &str = "/etc/posthorn-keys";

#[derive(clap::Args)]
pub(super) struct HelmArguments {
    /// Write values for the Helm chart, and a manifest with the Secrets that the values refer to.
    /// The default of --nodes is then 3.
    #[arg(long, requires = "image", conflicts_with_all = NON_HELM_ARGUMENTS)]
    helm: bool,
    /// For --helm: the image of the nodes, such as registry.example.com/posthorn:TAG.
    #[arg(long, value_parser = parse_image, requires = "helm", conflicts_with_all = NON_HELM_ARGUMENTS)]
    pub(super) image: Option<Image>,
    /// For --helm: an existing namespace. By default, the manifest creates one with the cluster's
    /// name.
    #[arg(long, value_name = "NAME", value_parser = parse_namespace, requires = "helm", conflicts_with_all = NON_HELM_ARGUMENTS)]
    namespace: Option<String>,
}

/// The parts of `--image`. Without a tag and a digest, the chart chooses its own version.
#[derive(Clone)]
pub(super) struct Image {
    repository: String,
    tag: String,
    digest: String,
}

/// One installation of the chart.
struct HelmRelease<'a> {
    folder: &'a Path,
    grant: &'a GrantArguments,
    name: ClusterName,
    namespace: String,
    is_namespace_new: bool,
    nodes: u8,
    /// The names for the listeners' certificate besides those of the Services.
    tls_names: &'a [String],
}

/// Writes the files for the chart, and returns the text to print.
pub(super) fn write(arguments: &InitArguments, image: &Image) -> Result<String, InitError> {
    let InitArguments { folder, name, nodes, helm, grant, tls_names, .. } = arguments;
    let outputs = [VALUES, MANIFEST, CERTIFICATES].map(|file| folder.join(file));
    let existing = outputs.into_iter().find(|path| path.symlink_metadata().is_ok());
    if let Some(existing) = existing.or_else(|| conflicting_file(folder, std::iter::empty())) {
        return Err(InitError::Exists(existing));
    }
    if folder.join(APIS).exists() {
        print::warning(&format!(
            "the pods do not get {APIS} or {CONFIG}: repeat your changes in {VALUES}"
        ));
    }
    if *nodes == Some(2) {
        print::warning("a cluster of two nodes stops if node 0 fails: use three nodes");
    }

    // Keep the cluster's name if the folder already has a configuration.
    let configured_name = Config::load(&folder.join(CONFIG)).ok().map(|config| config.cluster.name);
    let name = match name.clone().or(configured_name) {
        Some(name) => name,
        None => cluster_name(DEFAULT_NAME)?,
    };
    let release = HelmRelease {
        folder,
        grant,
        namespace: helm.namespace.clone().unwrap_or_else(|| name.to_string()),
        is_namespace_new: helm.namespace.is_none(),
        name,
        nodes: nodes.unwrap_or(3),
        tls_names,
    };

    let values = release.values(image)?;
    let manifest = release.manifest()?;
    read_or_create(&folder.join(MANIFEST), 0o600, || Ok(format!("{manifest:#}\n")))?;
    read_or_create(&folder.join("secrets/.gitignore"), 0o644, || Ok("*\n".to_owned()))?;
    read_or_create(&folder.join(VALUES), 0o644, || Ok(values))?;
    Ok(if arguments.json { release.summary_json() } else { release.summary() })
}

impl HelmRelease<'_> {
    /// Returns the text of `values.yaml`.
    fn values(&self, Image { repository, tag, digest }: &Image) -> Result<String, InitError> {
        let HelmRelease { name, namespace, nodes, grant, .. } = self;
        let hash = |file| {
            self.read_or_create_key(file).map(|token| Sha256::digest(token.trim().as_bytes()))
        };
        let backend = hash(BACKEND_TOKEN)?;
        let operator = hash(OPERATOR_TOKEN)?;
        let metrics = hash(METRICS_TOKEN)?;

        let voters = voters_among(usize::from(*nodes));
        let nodes_max = self.nodes_max();
        let apis = apis_text(
            name,
            grant,
            "http://backend:9000/",
            &format!("{KEYS_MOUNT_PATH}/events.key"),
        );
        let permissions = grant.backend_permissions(name);
        let operator_permissions = grant.operator_permissions();
        let grant_section = grant.section(&format!("/etc/posthorn-grants/{GRANT_SECRET}"));
        let mount = if grant.apis.is_some() {
            format!("grantSecrets: [{GRANT_SECRET}]\n")
        } else {
            String::new()
        };
        let rest = grant.principal(self.folder)? + &grant_section + &apis;
        // Indent these settings to the level below `config:`.
        let rest = rest.trim_end().replace('\n', "\n  ");
        Ok(format!(
            r#"# Values for the Helm chart, whose own values.yaml explains them. This file contains no secret.
image: {{ repository: "{repository}", tag: "{tag}", digest: "{digest}" }}
replicas: {nodes}
cluster: {{ name: "{name}", initialVoters: {voters} }}
certificates: {{ secretName: posthorn-fabric, nodesMax: {nodes_max} }}
tls: {{ edge: posthorn-tls, api: posthorn-tls }}
extraVolumes: [{{ name: keys, secret: {{ secretName: posthorn-keys }} }}]
extraVolumeMounts: [{{ name: keys, mountPath: {KEYS_MOUNT_PATH}, readOnly: true }}]
prometheus: {{ tokenSecret: {{ name: posthorn-metrics, key: token }} }}
test: {{ secretName: posthorn-keys }}
{mount}
# Only clients inside Kubernetes can connect. For others:
# ingress: {{ enabled: true, hosts: [ws.example.com], tlsSecretName: ws-example-com }}

config:
  fabric: {{ crl_file: /etc/posthorn-fabric/crl.pem }}
  edge: {{ balance: {{}} }}
  principals:
    backend:
      permissions: [{permissions}]
      service_accounts: ["{namespace}/backend"]
      # For a backend outside Kubernetes.
      token_sha256: ["{backend}"]
      hub_keys: [{{ key_file: {KEYS_MOUNT_PATH}/hub.key }}]
    operator:
      permissions: [{operator_permissions}]
      token_sha256: ["{operator}"]
    prometheus:
      permissions: ["*/*/metrics"]
      token_sha256: ["{metrics}"]
  {rest}
"#
        ))
    }

    /// Returns the Kubernetes manifest with the Secrets and the authority's certificate, and with
    /// the namespace if that is new.
    fn manifest(&self) -> Result<Value, InitError> {
        let mut items = Vec::new();
        if self.is_namespace_new {
            let labels = json!({ "pod-security.kubernetes.io/enforce": "restricted" });
            let metadata = json!({ "name": self.namespace, "labels": labels });
            items.push(json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata }));
        }

        let encoded = |file| self.read_or_create_key(file).map(|key| STANDARD.encode(key.trim()));
        let events_key = read_or_create(&self.folder.join(EVENTS_KEY), 0o600, secret::generate)?;
        let events_key = STANDARD.encode(events_key.trim());
        let hub = encoded(HUB_KEY)?;
        let test = encoded(TEST_KEY)?;
        let backend = encoded(BACKEND_TOKEN)?;
        let metrics = encoded(METRICS_TOKEN)?;

        let node_files = self.issue_certificates()?;
        let node_files = node_files.iter().map(|file| (file.as_str(), file.as_str()));
        let listener_files = [("ca.crt", "ca.pem"), ("tls.crt", "tls.crt"), ("tls.key", "tls.key")];
        for (name, data) in [
            ("posthorn-fabric", self.secret_data(node_files)?),
            ("posthorn-tls", self.secret_data(listener_files)?),
            (
                "posthorn-keys",
                json!({ "hub.key": hub, "events.key": events_key, "test.key": test }),
            ),
            (
                "posthorn-backend",
                json!({ "hub.key": hub, "events.key": events_key, "token": backend }),
            ),
            ("posthorn-metrics", json!({ "token": metrics })),
        ] {
            let metadata = json!({ "name": name, "namespace": self.namespace });
            items.push(
                json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data }),
            );
        }

        let metadata = json!({ "name": "posthorn-ca", "namespace": self.namespace });
        let data = json!({ "ca.crt": self.read_certificate_file("ca.pem")? });
        items.push(
            json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data }),
        );
        Ok(json!({ "apiVersion": "v1", "kind": "List", "items": items }))
    }

    /// Issues the certificates of the nodes and of their listeners. Returns the names of the files
    /// for connections between nodes.
    fn issue_certificates(&self) -> Result<Vec<String>, InitError> {
        let folder = self.folder.join(CERTIFICATES);
        let mut authority = Authority::kept_in(&self.folder.join(AUTHORITY), &self.name)?;
        let mut names = vec!["ca.pem".to_owned(), "crl.pem".to_owned()];
        for node in 0..self.nodes_max() {
            authority.write(&folder, NodeId(node.into()), CERTIFICATE_DAYS)?;
            names.extend([format!("node-{node}.pem"), format!("node-{node}.key")]);
        }
        authority.write_revocations(&folder)?;
        authority.write_listener(&folder, &self.certified_names(), CERTIFICATE_DAYS)?;
        Ok(names)
    }

    /// Returns the names of the listeners' certificate: each form of each Service's name.
    fn certified_names(&self) -> Vec<String> {
        let mut names = self.tls_names.to_vec();
        for release in RELEASES {
            for suffix in ["", "-api", "-api-nodes", "-cell"] {
                let service = format!("{release}{suffix}");
                let name = format!("{service}.{}", self.namespace);
                let longer = [format!("{name}.svc"), format!("{name}.svc.cluster.local")];
                names.extend([service, name]);
                names.extend(longer);
            }
        }
        names
    }

    /// Returns the `data` of a Secret, from pairs of a key and a file in [`CERTIFICATES`].
    fn secret_data<'a>(
        &self,
        files: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Value, InitError> {
        let mut data = BTreeMap::new();
        for (key, file) in files {
            data.insert(key, STANDARD.encode(self.read_certificate_file(file)?));
        }
        Ok(json!(data))
    }

    fn read_certificate_file(&self, name: &str) -> Result<String, InitError> {
        let path = self.folder.join(CERTIFICATES).join(name);
        text_file::read(&path, PEM_BYTES_MAX).map_err(|error| InitError::File { path, error })
    }

    fn nodes_max(&self) -> u8 {
        self.nodes.max(CERTIFICATES_MIN)
    }

    /// Reads a key or a token, after generating it if its file does not exist.
    fn read_or_create_key(&self, file: &str) -> Result<String, InitError> {
        read_or_create(&self.folder.join(file), 0o600, random)
    }

    fn summary(&self) -> String {
        let HelmRelease { folder, name, namespace, grant, .. } = self;
        let secrets = secrets_text(folder, grant);
        let edge = format!("wss://posthorn.{namespace}");
        let addresses = urls_text(name, &edge, "https", &format!("posthorn-api.{namespace}:8081"));
        let addresses = if grant.covers(name) { "" } else { &addresses };
        let trust = trust_text(folder);
        let advice = grant.advice(folder);
        let manifest = display_path(folder, MANIFEST);
        let values = display_path(folder, VALUES);
        format!(
            "{secrets}{addresses}{trust}Create the Secrets, install the chart of Posthorn's repository, and test it:
  kubectl create -f {manifest}
  helm install posthorn deploy/helm/posthorn -n {namespace} -f {values} --wait
  helm test posthorn -n {namespace} --logs
{advice}"
        )
    }

    fn summary_json(&self) -> String {
        let mut files = secrets_json(self.folder, self.grant);
        files["values"] = self.folder.join(VALUES).display().to_string().into();
        files["manifest"] = self.folder.join(MANIFEST).display().to_string().into();
        files["namespace"] = self.namespace.as_str().into();
        format!("{files}\n")
    }
}

fn parse_image(text: &str) -> Result<Image, &'static str> {
    let (name, digest) = text.split_once('@').unwrap_or((text, ""));
    // A colon before the last slash begins the registry's port, not a tag.
    let tagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let (repository, tag) = tagged.unwrap_or((name, ""));

    let is_word = |word: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        !word.is_empty() && word.chars().all(is_allowed)
    };
    let is_hash = |hex: &str| hex.len() == 64 && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_digest_valid = digest.is_empty() || digest.strip_prefix("sha256:").is_some_and(is_hash);
    if !is_digest_valid || !text.split(['/', ':', '@']).all(is_word) {
        return Err("expected REPOSITORY:TAG or REPOSITORY@sha256:DIGEST");
    }
    Ok(Image { repository: repository.to_owned(), tag: tag.to_owned(), digest: digest.to_owned() })
}

fn parse_namespace(text: &str) -> Result<String, &'static str> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if text.len() > 63 || !text.chars().all(is_allowed) || text.trim_matches('-') != text {
        return Err("use at most 63 lower case letters and digits, with hyphens between them");
    }
    Ok(text.to_owned())
}

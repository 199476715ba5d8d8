//! A node whose clients must sign their handshakes.

use crate::backend::Backend;
use crate::cluster::Cluster;

pub const SECRET: &str = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";
pub const REGION: &str = "eu-west-1";
/// One node with one API that requires signatures, and three principals with keys.
pub async fn with_signers(backend: &Backend) -> Cluster {
    let apis = format!(
        r#"
apis:
  chat:
    route_selection_expression: $request.body.action
    routes:
      $connect: {{ target: integrations/backend, authorization_type: AWS_IAM }}
      $disconnect: {{ target: integrations/backend }}
      $default: {{ target: integrations/backend }}
    integrations:
      backend: {{ integration_type: HTTP_EVENT, integration_uri: "{}" }}
    stages:
      dev: {{ allowed_origins: ['https://chat.example'] }}
      other: {{}}
"#,
        backend.url()
    );
    let settings = r#"
aws: { region: eu-west-1, account_id: '123456789012' }
log: { filter: "info,openraft=error,posthorn=trace" }
principals:
  ada:
    permissions: [chat/dev/connect]
    access_keys: [{ access_key_id: AKIDADA, secret_access_key_file: secret }]
  bob:
    permissions: [other/*/connect, chat/*/get]
    access_keys: [{ access_key_id: AKIDBOB, secret_access_key_file: secret }]
  eve:
    permissions: []
    access_keys: [{ access_key_id: AKIDEVE, secret_access_key_file: secret }]
    user_arn: arn:aws:iam::210987654321:user/eve
    policy:
      Version: '2012-10-17'
      Statement:
        - Effect: Allow
          Action: execute-api:Invoke
          Resource: 'arn:aws:execute-api:eu-west-1:123456789012:chat/*'
        - { Effect: Deny, Action: '*', Resource: '*/other/$connect' }
"#;
    let builder = Cluster::of(1).apis(apis).settings(settings);
    builder.file("secret", format!("{SECRET}\n")).start().await
}

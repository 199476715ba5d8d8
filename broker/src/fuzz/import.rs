//! The check of `posthorn import`. An input is up to three files, separated by zero bytes.

use posthorn_import::{ImportError, InputFile, Parameters, convert, parameters_of_stack};
use serde_json::Value;

use crate::cli::setup::import::yaml;

const TEMPLATE: &str = "
Parameters:
  P: {Type: String, Default: p}
  L: {Type: CommaDelimitedList, Default: 'a,b'}
Mappings: {M: {p: {x: y}}}
Conditions:
  C: !Or [!Equals [!Ref P, p], !Not [!Equals [a, b]]]
Resources:
  A: {Type: AWS::ApiGatewayV2::Api, Properties: {ProtocolType: WEBSOCKET}}
  S:
    Type: AWS::ApiGatewayV2::Stage
    Condition: C
    Properties:
      ApiId: !Ref A
      StageName: !If [C, !Sub '${P}-${!P}', !ImportValue s]
      StageVariables:
        a: !Select [1, !Ref L]
        b: !Join ['-', !Split [':', !FindInMap [M, !Ref P, x]]]
";
const NESTED: &str = "
Resources:
  N:
    Type: AWS::CloudFormation::Stack
    Properties: {TemplateURL: second.yaml, Parameters: {P: q}}
\0
Parameters: {P: {Type: String}}
Resources:
  F: {Type: AWS::Serverless::Function}
  A:
    Type: AWS::Serverless::WebSocketApi
    Properties:
      StageName: !Ref P
      Auth: {AuthType: CUSTOM, AuthArn: !GetAtt F.Arn}
      Routes: {$connect: {FunctionArn: !GetAtt F.Arn}}
";
const PULUMI: &str = r#"{"deployment":{"resources":[
{"urn":"a","id":"x","type":"aws:apigatewayv2/api:Api","outputs":{"id":"x","protocolType":"WEBSOCKET"}},
{"urn":"r","type":"aws:apigatewayv2/route:Route","outputs":{"apiId":"x","routeKey":"$connect"}}]}}"#;

macro_rules! example {
    ($name:literal) => {
        include_str!(concat!("../../../chaos-tests/tests/cluster/import/", $name))
    };
}

/// Checks that an error names its cause, and that the printed YAML parses to the converted
/// definition.
pub(super) fn check(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    drop(parameters_of_stack(&text));

    let given = [
        ("AWS::Region", "eu-west-1"),
        ("AWS::AccountId", "123456789012"),
        ("AWS::StackName", "gate"),
        ("search-host", "example.com"),
        ("Zone", "example.com"),
    ];
    let given =
        Parameters::from_iter(given.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let names = ["first.yaml", "second.yaml", "third.json"];
    let files = names.into_iter().zip(text.split('\0')).map(|(name, text)| InputFile {
        name: name.to_owned(),
        text: text.to_owned(),
        parameters: given.clone(),
    });
    let files: Vec<_> = files.collect();

    match convert(&files) {
        Ok(converted) => {
            assert!(converted.definition["apis"].as_object().is_some_and(|apis| !apis.is_empty()));
            let printed = yaml(&converted.definition).expect("a definition can be printed");
            let read: Value = serde_saphyr::from_str(&printed).expect("the output is YAML");
            assert_eq!(read, converted.definition, "{printed}");
        }
        Err(ImportError::Unreadable { index, .. }) => assert!(index < files.len()),
        Err(ImportError::Unresolved(errors)) => assert!(!errors.is_empty()),
        Err(ImportError::NoApi(_)) => (),
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let texts = [
        TEMPLATE,
        NESTED,
        PULUMI,
        concat!(example!("gate.yaml"), "\0", example!("gate-routes.yaml")),
        example!("cdk.yaml"),
        example!("repeated.json"),
        example!("serverless.json"),
        example!("support.yaml"),
        example!("terraform-plan.json"),
        example!("terraform-state.json"),
    ];
    texts.map(Vec::from).into()
}

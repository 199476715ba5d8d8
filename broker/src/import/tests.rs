//! Tests of CloudFormation functions and of invalid templates. `chaos-tests/tests/cluster/import` converts whole
//! templates.

use serde_json::json;

use super::*;

/// Converts a template with one stage and these sections, and returns the stage's name. `name` may be a
/// function.
fn stage_name(name: &str, sections: &str, given: &[(&str, &str)]) -> Result<String, String> {
    let template = format!(
        "{sections}\nResources:\n  \
         A: {{ Type: AWS::ApiGatewayV2::Api, Properties: {{ ProtocolType: WEBSOCKET }} }}\n  \
         S: {{ Type: AWS::ApiGatewayV2::Stage, Properties: {{ ApiId: !Ref A, StageName: {name} }} }}\n  \
         Q: {{ Type: AWS::SQS::Queue, Properties: {{ QueueName: !GetAtt P.QueueName }} }}\n  \
         P: {{ Type: AWS::SQS::Queue, Properties: {{ QueueName: !GetAtt Q.QueueName }} }}\n"
    );
    let given = given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    match convert(&template, &given.collect()) {
        Ok(converted) => {
            let stages = converted.definition["apis"]["A"]["stages"].as_object();
            Ok(stages.and_then(|stages| stages.keys().next()).cloned().unwrap_or_default())
        }
        Err(ImportError::Unresolved(errors)) => {
            Err(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
        }
        Err(error) => panic!("{name}: {error}"),
    }
}

const SECTIONS: &str = "
Parameters:
  P: { Type: String, Default: p }
  L: { Type: CommaDelimitedList, Default: 'a, b' }
  N: { Type: String }
Mappings: { M: { p: { x: y } } }
Conditions:
  Yes: !Equals [!Ref P, p]
  No: !Not [{ Condition: Yes }]
  Perhaps: !Equals [!Ref N, n]
  Or: !Or [!Condition Perhaps, !Condition Yes]
  Loop: !Not [!Condition Loop]
";

#[test]
fn functions_are_evaluated() {
    for (written, expected) in [
        ("!Ref P", "p"),
        ("{ Ref: P }", "p"),
        ("!Sub '${P}-${!P}-${ P }'", "p-${P}-p"),
        ("!Sub ['${P}${X}', { X: !Ref P, P: q }]", "qp"),
        ("!Join ['-', [!Ref P, 7, !Ref AWS::NoValue]]", "p-7"),
        ("!Select [1, !Ref L]", "b"),
        ("!Select ['0', !Split [':', 'x:y']]", "x"),
        ("!FindInMap [M, !Ref P, x]", "y"),
        ("!FindInMap [M, q, x, { DefaultValue: z }]", "z"),
        ("!If [Yes, a, b]", "a"),
        ("!If [No, a, b]", "b"),
        ("!If [Or, a, b]", "a"),
        ("!ImportValue stage", "imported"),
        ("!Ref AWS::Partition", "aws"),
        ("!GetAtt T.Arn", "given"),
    ] {
        let given = [("stage", "imported"), ("T.Arn", "given")];
        assert_eq!(stage_name(written, SECTIONS, &given).as_deref(), Ok(expected), "{written}");
    }
    assert_eq!(stage_name("!Ref P", SECTIONS, &[("P", "q")]).as_deref(), Ok("q"));
}

#[test]
fn errors_name_the_resource_the_property_and_the_reason() {
    for (written, expected) in [
        ("!Ref N", "`N` is not known: add --parameter 'N=VALUE'"),
        ("!Ref AWS::Region", "`AWS::Region` is not known"),
        ("!Sub 'a-${T.Arn}'", "`T.Arn` is not known"),
        ("!ImportValue stage", "`stage` is not known"),
        ("!If [Perhaps, a, b]", "`N` is not known"),
        ("!If [Loop, a, b]", "`Condition Loop` refers to itself"),
        ("!If [None, a, b]", "unknown condition `None`"),
        ("!GetAtt Q.QueueName", "refers to itself"),
        ("!Select [9, !Ref L]", "`Fn::Select` has no item"),
        ("!Base64 x", "`Fn::Base64` is not supported"),
        ("{ 'Fn::Transform': { Name: x } }", "`Fn::Transform` is not supported"),
        ("!Sub [7]", "`Fn::Sub` takes"),
        ("!Ref AWS::NoValue", "is missing"),
    ] {
        let error = stage_name(written, SECTIONS, &[]).expect_err(written);
        assert!(error.starts_with("S: stage_name: ") && error.contains(expected), "{error}");
    }
}

#[test]
fn the_size_of_texts_is_limited() {
    // Each contains the previous one ten times.
    let names: Vec<_> = ('a'..='k').collect();
    let doubling: String = names
        .windows(2)
        .map(|pair| {
            let [before, name] = [pair[0], pair[1]];
            let ten = format!("${{{before}.QueueName}}").repeat(10);
            format!(
                "\n  {name}: {{ Type: AWS::SQS::Queue, Properties: {{ QueueName: !Sub '{ten}' }} }}"
            )
        })
        .collect();
    let template = format!(
        "Resources:\n  A: {{ Type: AWS::ApiGatewayV2::Api, Properties: {{ ProtocolType: WEBSOCKET }} }}\n  \
         S: {{ Type: AWS::ApiGatewayV2::Stage, Properties: {{ ApiId: !Ref A, StageName: !GetAtt k.QueueName }} }}\n  \
         a: {{ Type: AWS::SQS::Queue, Properties: {{ QueueName: abcdefghij }} }}{doubling}\n"
    );
    let error = convert(&template, &Parameters::new()).expect_err("it is too long");
    let ImportError::Unresolved(errors) = error else { panic!("{error}") };
    assert!(errors[0].text.contains("the text is larger than"), "{errors:?}");
}

#[test]
fn the_output_of_get_template_is_converted_as_it_is_printed() {
    let yaml = "Resources: { A: { Type: AWS::ApiGatewayV2::Api, Properties: { ProtocolType: WEBSOCKET, Name: !Sub a } } }";
    let json = json!({ "Resources": { "A": {
        "Type": "AWS::ApiGatewayV2::Api",
        "Properties": { "ProtocolType": "WEBSOCKET", "Name": { "Fn::Sub": "a" } },
    } } });
    let stages = json!(["Original", "Processed"]);
    for printed in [
        json!({ "TemplateBody": yaml, "StagesAvailable": stages }),
        json!({ "TemplateBody": json, "StagesAvailable": stages }),
        json!(yaml),
        json,
    ] {
        let printed = format!("{printed:#}\n");
        let converted = convert(&printed, &Parameters::new()).expect(&printed);
        assert_eq!(converted.definition["apis"]["A"]["name"], "a", "{printed}");
    }
}

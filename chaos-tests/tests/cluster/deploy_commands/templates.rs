//! A template's missing values, and the warnings of `check` and `deploy` about them.

use super::{GRANTS, Team, connect, reply, start};

const ORDERS: &str = r#"apis:
  chat:
    routes:
      $default: { target: integrations/orders, route_responses: { $default: {} } }
    integrations:
      orders:
        integration_type: MOCK
        request_templates: { $default: '{"statusCode": 200}' }
        integration_responses:
          /\<never\>/: {}
          $default:
            response_templates:
              $default: |-
                #set($role = $context.authorizer.role)
                #if($role.equals("admin"))all orders#{else}own orders#end$role.lines()
                #if($role.contains("admin"))#end
    stages:
      dev: { clients: [plain] }
      prod: { clients: [plain], legacy: [null_references] }
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_user_without_a_role_is_no_admin_and_the_changed_condition_is_named() {
    let cluster = start(1, GRANTS).await;
    let team = Team::at(&cluster);
    team.write("api.yaml", ORDERS);

    let checked = team.run("check api.yaml").await;
    let deployed = team.call("deploy api.yaml --stage dev --stage prod").await;
    team.succeed("apis export --output export.json").await;
    let exported = team.run("check export.json").await;
    for ended in [checked, deployed, exported] {
        assert_eq!(ended.code, 0, "{ended:?}");
        for warning in [
            "line 2, column 5: this condition or loop",
            "has a method `lines`",
            "Also at 3:5",
            "has its meaning in Java",
        ] {
            assert_eq!(ended.stderr.matches(warning).count(), 1, "{ended:?}");
        }
    }

    assert_eq!(reply(&mut connect(&cluster, 0, "chat/dev").await).await, "own orders\n");
    assert_eq!(reply(&mut connect(&cluster, 0, "chat/prod").await).await, "all orders\n");
}

use serde_json::json;

use super::{Filter, FilterError};

fn evaluate(expression: &str) -> Result<bool, FilterError> {
    Filter::parse(expression)?.matches(&json!({
        "Node": { "Meta": null },
        "Service": { "ID": "web-1", "Port": 80, "Tags": ["a", "bb"], "Meta": { "k-é": "v" }, "Connect": {} },
        "Checks": [{ "Node": "n", "Status": "passing" }, { "Node": "n", "Status": "critical" }],
    }))
}

#[test]
fn operators_select_as_in_consul() -> Result<(), FilterError> {
    for (expression, expected) in [
        ("", true),
        ("Service.Port==80 and\r\nService.Port == \"80\"", true),
        (r#"Service.Meta["k-\u00e9"] == `v`"#, true),
        ("Node.Meta.x != v and Service.Meta.x != v", true),
        (r#"Service.Meta.x == """#, false),
        (r#"Service.Kind == "" and Service.Connect.Native == false"#, true),
        ("Checks.Status == passing and Checks.Status != passing", true),
        ("Checks.Node != n", false),
        ("b in Service.Tags", false),
        ("b in Service.ID and nothing not in Service.Tags and Service.Meta contains `k-é`", true),
        ("Node.Meta is empty and Checks is not empty", true),
        (r"Service.ID matches `^\w{1,63}-[\d.]+$` and Service.ID not matches `\\w`", true),
        ("a in Service.Tags or a in Service.Tags and c in Service.Tags", true),
        ("(a in Service.Tags or a in Service.Tags) and c in Service.Tags", false),
        ("not a in Service.Tags or bb in Service.Tags", true),
    ] {
        assert_eq!(evaluate(expression)?, expected, "{expression}");
    }
    Ok(())
}

#[test]
fn invalid_and_excessive_expressions_name_the_cause() {
    for (expression, cause) in [
        ("Service.Port == 80 or service.Port == 1", r#"Selector "service" is not valid"#),
        ("Service.Port.x == 1", r#"Selector "Service.Port.x" is not valid"#),
        ("Service.Tags == a", r#"Invalid match operator "Equal""#),
        ("Service.Port == x", "Failed to coerce"),
        ("Service.Port = 1", "1:14 (13): no match found"),
        ("Service.ID == \"é", "string literal"),
        ("(Service.Port == 1", r#"expected: ")""#),
        ("Service.ID matches `(.{1000}){1000}`", "size limit"),
        (&"(not ".repeat(100), "32 levels"),
        (&"Kind.".repeat(100), "32 names"),
        (&"a == b or ".repeat(300), "256 comparisons"),
        (&"a matches b or ".repeat(9), "8 regular expressions"),
        (&"a".repeat(20_000), "16384 bytes"),
    ] {
        let error = evaluate(expression).expect_err(expression).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

//! A JSON Schema accepts what its specification accepts, and nothing else.

use proptest::prelude::*;
use proxy_config::parse_value;
use proxy_config::resource::Spec;
use serde_json::{Value, json};

const DRAFTS: [&str; 5] = [
    "http://json-schema.org/draft-04/schema#",
    "http://json-schema.org/draft-06/schema#",
    "http://json-schema.org/draft-07/schema#",
    "https://json-schema.org/draft/2019-09/schema",
    "https://json-schema.org/draft/2020-12/schema",
];

fn check(schema: &Value, value: &Value) -> Result<(), String> {
    let policy = json!({"kind": "KeyPolicy", "name": "a", "prefix": "a", "schema": schema});
    let key = "/skein/config/default/KeyPolicy/a";
    let policy = parse_value(key, policy.to_string().as_bytes()).unwrap();
    let Spec::KeyPolicy(spec) = policy.spec else {
        unreachable!("it is a KeyPolicy")
    };
    let checked = spec.checker()?.unwrap().check(value.to_string().as_bytes());
    checked.map_err(|error| error.to_string())
}

/// A string, or one of ten branches.
fn union(keyword: &str, branch: impl Fn(String) -> Value) -> Value {
    let branches = (0..10).map(|it| branch(format!("op{it}")));
    let all = [json!({"type": "string"})].into_iter().chain(branches);
    json!({keyword: Value::from_iter(all)})
}

/// Twenty levels. The discriminator comes last, where it is of least use to the validator.
fn expression(leaf: Value) -> Value {
    (0..20).fold(
        leaf,
        |inner, it| json!({"args": [inner], "op": format!("op{}", it % 10)}),
    )
}

fn args() -> Value {
    json!({"type": "array", "items": {"$ref": "#"}})
}

#[test]
fn a_recursive_union_takes_only_the_branch_that_its_discriminator_selects() {
    let inline =
        |op| json!({"type": "object", "properties": {"op": {"enum": [op]}, "args": args()}});
    let inherited = |op| {
        let own = json!({"properties": {"op": {"enum": [op]}}});
        json!({"allOf": [{"$ref": "#/definitions/base"}, own]})
    };
    for draft in DRAFTS {
        for mut schema in [
            union("oneOf", inline),
            union("anyOf", inline),
            union("oneOf", inherited),
        ] {
            schema["$schema"] = draft.into();
            schema["definitions"]["base"] =
                json!({"type": "object", "properties": {"args": args()}});
            assert_eq!(check(&schema, &expression("a".into())), Ok(()), "{schema}");
            for leaf in [
                json!(1),
                json!({"op": "other"}),
                json!({"op": "op1", "args": 1}),
            ] {
                let problem = check(&schema, &expression(leaf)).unwrap_err();
                assert!(problem.contains("violates the schema"), "{problem}");
            }
        }
    }
}

#[test]
fn a_discriminator_may_be_a_type_a_first_item_or_a_condition() {
    let typed = ["string", "boolean", "null"]
        .map(|it| json!({"type": "object", "properties": {"op": {"type": it}, "args": args()}}));
    let typed = json!({"oneOf": typed});
    let conditions = (0..10).map(|it| {
        let condition = json!({"properties": {"op": {"const": format!("op{it}")}}});
        json!({"if": condition, "then": {"properties": {"args": args()}}})
    });
    let conditions = json!({"allOf": Value::from_iter(conditions)});
    for schema in [typed, conditions] {
        assert_eq!(check(&schema, &expression(json!({"op": "op1"}))), Ok(()));
        let problem = check(&schema, &expression(json!({"op": "op1", "args": 1})));
        assert!(problem.unwrap_err().contains("violates the schema"));
    }
    let tuples = union(
        "oneOf",
        |op| json!({"type": "array", "prefixItems": [{"const": op}], "items": {"$ref": "#"}}),
    );
    let nested = |leaf| (0..20).fold(leaf, |inner, _| json!(["op3", inner]));
    assert_eq!(check(&tuples, &nested(json!("a"))), Ok(()));
    assert!(check(&tuples, &nested(json!(1))).is_err());
}

#[test]
fn references_into_a_branch_and_unevaluated_properties_keep_their_meaning() {
    let mut schema = union("oneOf", |op| {
        let args = json!({"$ref": "#/oneOf/1/$defs/a%20~1b"});
        let properties = json!({"op": {"const": op}, "args": args});
        json!({"type": "object", "properties": properties, "$defs": {"a /b": self::args()}})
    });
    schema["unevaluatedProperties"] = false.into();
    assert_eq!(check(&schema, &expression("a".into())), Ok(()));
    assert!(check(&schema, &expression(json!({"op": "op1", "other": 1}))).is_err());
}

#[test]
fn a_keyword_that_the_draft_ignores_selects_no_branch() {
    let beside_reference = |op| json!({"properties": {"op": {"$ref": "#/definitions/any", "enum": [op]}, "args": args()}});
    let constant = |op| json!({"properties": {"op": {"const": op}, "args": args()}});
    let no_validation = "https://json-schema.org/draft/2020-12/meta/applicator";
    for (draft, mut schema) in [
        (DRAFTS[2], union("oneOf", beside_reference)),
        (DRAFTS[0], union("oneOf", constant)),
        (no_validation, union("oneOf", constant)),
    ] {
        (schema["$schema"], schema["definitions"]) = (draft.into(), json!({"any": {}}));
        let problem = check(&schema, &expression("a".into())).unwrap_err();
        let remedy = "steps; make it smaller, or simplify the schema";
        assert!(
            problem.contains("work limit of 20") && problem.ends_with(remedy),
            "{problem}"
        );
    }
}

#[test]
fn multiple_of_holds_wherever_it_stands() {
    let cents = json!({"multipleOf": 0.01});
    let prices = Value::from_iter((1..=2000).map(|it| f64::from(it) / 100.0));
    for draft in DRAFTS {
        let schema = json!({"$schema": draft, "items": cents});
        assert_eq!(check(&schema, &prices), Ok(()));
        let problem = check(&schema, &json!([19.995])).unwrap_err();
        assert!(
            problem.ends_with("`/0`: 19.995 is not multipleOf 0.01"),
            "{problem}"
        );
    }
    for (schema, value, is_valid) in [
        (json!({"not": cents}), json!(19.99), false),
        (
            json!({"multipleOf": 0.01, "allOf": [{"maximum": 1}]}),
            json!(19.99),
            false,
        ),
        (
            json!({"multipleOf": 0.01, "format": "ipv4"}),
            json!("text"),
            true,
        ),
        (
            json!({"$schema": DRAFTS[2], "multipleOf": 0.01, "format": "ipv4"}),
            json!("text"),
            false,
        ),
        (json!({"const": cents}), cents, true),
        (json!({"multipleOf": 0.5}), json!(1e308), true),
        (
            json!({"multipleOf": 2}),
            json!(9_007_199_254_740_993_u64),
            false,
        ),
        (json!({"multipleOf": 0}), json!(0), false),
    ] {
        assert_eq!(check(&schema, &value).is_ok(), is_valid, "{schema}");
    }
    let divisors = (2..50).map(|it| json!({"multipleOf": it}));
    let many = json!({"prefixItems": Value::from_iter(divisors)});
    assert_eq!(check(&many, &Value::from_iter(2..50)), Ok(()));
    let problem = check(&many, &Value::from_iter((2..49).chain([1]))).unwrap_err();
    assert!(problem.contains("only 32 different divisors"), "{problem}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn multiple_of_agrees_with_integers(
        divisor in 1..1000_i64,
        factor in -100_000..100_000_i64,
        offset in 0..3_i64,
        exponent in -12..4,
    ) {
        let number = |digits: i64| format!("{digits}e{exponent}").parse::<Value>().unwrap();
        let value = divisor * factor + offset;
        let result = check(&json!({"multipleOf": number(divisor)}), &number(value));
        prop_assert_eq!(result.is_ok(), value % divisor == 0);
    }
}

#[test]
fn an_unknown_keyword_is_data_unless_a_reference_leads_there() {
    let data =
        json!({"id": "u1", "$id": "u2", "$ref": "elsewhere", "pattern": "(", "$anchor": "a"});
    let user = json!({"id": "user", "type": "object", "example": data, "x-example": data});
    let schema = json!({"$ref": "#/components/user", "components": {"user": user}});
    assert_eq!(check(&schema, &json!({})), Ok(()));
    assert!(
        check(&schema, &json!(1))
            .unwrap_err()
            .contains("want object")
    );
    for (schema, expected) in [
        (json!({"$ref": "#/x/a", "x": {"a": {"$id": "b"}}}), "`/x/a`"),
        (
            json!({"$ref": "#/x/a", "x": {"a": {"pattern": "(a{999}){999}"}}}),
            "too large",
        ),
        (json!({"$ref": "#/x/a", "x": {"a": {"$ref": "#"}}}), "cycle"),
        (
            json!({"$schema": DRAFTS[0], "items": {"id": "b", "not": {"$ref": "#"}}}),
            "`/items`",
        ),
    ] {
        let problem = check(&schema, &json!(1)).unwrap_err();
        assert!(problem.contains(expected), "{problem}");
    }
}

#[test]
fn an_invalid_schema_is_reported_as_it_was_written() {
    let schema = union(
        "oneOf",
        |op| json!({"properties": {"op": {"const": op}, "args": args()}, "minimum": "a"}),
    );
    let problem = check(&schema, &json!("a")).unwrap_err();
    assert!(problem.contains("at `/oneOf/1/minimum`"), "{problem}");
}

use super::*;

#[test]
fn each_scenario_parses_and_has_the_name_of_its_file() {
    for (name, file) in SCENARIOS {
        assert_eq!(Experiment::parse(file).unwrap().name, *name);
    }
}

#[test]
fn letter_case_separators_and_line_endings_do_not_matter() {
    let plain = "[[fault]]\nkind='fail_calls'\ntarget='a'\nfor='1s'\none_at_a_time=true";
    let other =
        "\u{feff}[[Fault]]\r\nKind='Fail-Calls'\r\ntarget=['a']\r\nfor='1s'\r\none-at-a-time=true";
    assert_eq!(Experiment::parse(other).unwrap(), Experiment::parse(plain).unwrap());
}

#[test]
fn an_invalid_fault_is_reported_with_its_line_and_a_remedy() {
    for (keys, expected) in [
        ("kind='partiton'", "line 3: `kind` cannot be \"partiton\": did you mean `partition`?"),
        ("kind='meteor'", "line 3: `kind` cannot be \"meteor\": use one of partition, loss"),
        ("kind='loss'\nprecent=5", "line 4: unknown key \"precent\": did you mean `percent`?"),
        ("kind='kill'\nfor='5s'", "line 4: unknown key \"for\""),
        ("kind='partition'", "line 1: `for` needs a duration"),
        ("kind='pause'\nfor='11s'", "line 4: `for` needs a duration from 100ms to 10s"),
        (
            "kind='loss'\nfor='1s'\npercent=-1",
            "line 5: `percent` needs a whole number from 1 to 100",
        ),
        ("kind='clock'\nfor='1s'\noffset='+4s'", "line 5: `offset` must be from"),
        ("kind='partition'\nfor='1s'\npeers=[]", "line 5: `peers` must be a string or a non-empty"),
        ("kind='kill'\ntogether=true", "line 4: `together` needs an earlier fault"),
        ("kind=", "line 3: not TOML"),
    ] {
        let error = Experiment::parse(&format!("[[fault]]\ntarget='a'\n{keys}")).unwrap_err();
        assert!(error.to_string().starts_with(expected), "{error}");
    }
}

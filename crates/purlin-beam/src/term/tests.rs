use std::{collections::BTreeMap, io::Write as _};

use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use serde::Deserialize;

use super::*;

fn terms() -> impl Strategy<Value = Term> {
    let leaf = prop_oneof![
        any::<i64>().prop_map(Term::Integer),
        any::<i128>().prop_map(Term::integer),
        (-300_i64..300).prop_map(Term::Integer),
        proptest::num::f64::NORMAL.prop_map(Term::Float),
        ".{0,8}".prop_map(|it| Term::atom(&it)),
        ".{0,8}".prop_map(|it| Term::text(&it)),
        vec(any::<u8>(), 0..8).prop_map(|it| Term::Binary(it.into())),
    ];
    leaf.prop_recursive(4, 40, 5, |inner| {
        let keyed = |all: Vec<Term>| Term::Map((0..).map(Term::Integer).zip(all).collect());
        let some = || vec(inner.clone(), 0..5);
        prop_oneof![
            some().prop_map(Term::List),
            some().prop_map(Term::Tuple),
            some().prop_map(keyed)
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_term_survives_bytes_text_and_another_codec(term in terms()) {
        let bytes = term.to_bytes().unwrap();
        prop_assert_eq!(&Term::from_bytes(&bytes).unwrap(), &term);
        prop_assert_eq!(&term.to_string().parse::<Term>().unwrap(), &term);
        let mut other = Vec::new();
        eetf::Term::decode(&bytes[..]).unwrap().encode(&mut other).unwrap();
        // The other codec changes the order of a map.
        prop_assert_eq!(Term::from_bytes(&other).unwrap().to_bytes().unwrap().len(), bytes.len());
    }

    #[test]
    fn fuzz_a_damaged_term_is_refused_or_can_be_sent_on(term in terms(), changes in vec(any::<(usize, u8)>(), 1..4)) {
        let mut bytes = term.to_bytes().unwrap();
        let mut text = term.to_string().into_bytes();
        for (at, byte) in changes {
            let (in_bytes, in_text) = (at % bytes.len(), at % text.len());
            (bytes[in_bytes], text[in_text]) = (byte, byte % 128);
        }
        for read in [Term::from_bytes(&bytes), String::from_utf8_lossy(&text).parse()].into_iter().flatten() {
            drop((read.to_json(), read.to_string()));
            if let Ok(again) = read.to_bytes() {
                prop_assert_eq!(Term::from_bytes(&again).unwrap(), read);
            }
        }
    }
}

#[test]
fn a_stated_size_is_checked_before_it_is_allocated() {
    let mut zeros = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
    zeros.write_all(&vec![0; 1 << 20]).unwrap();
    let cases = [
        (vec![131, 108, 255, 255, 255, 255], "more than 2097152 elements"),
        (vec![131, 116, 0, 1, 0, 0], "ends before"),
        (vec![131, 109, 255, 255, 255, 255], "ends before"),
        (vec![131, 80, 255, 255, 255, 255], "exceeds limit"),
        ([vec![131, 80, 0, 0, 0, 9], zeros.finish().unwrap()].concat(), "does not expand"),
        ([vec![131], [104, 1].repeat(100_000)].concat(), "nested deeper"),
    ];
    for (bytes, cause) in cases {
        let error = Term::from_bytes(&bytes).unwrap_err().0;
        assert!(error.contains(cause), "{error}");
    }
    assert!("[".repeat(100_000).parse::<Term>().unwrap_err().0.contains("nested deeper"));
}

#[test]
fn a_million_atoms_are_kept_in_no_table() {
    let atoms = Term::List((0..1_000_000).map(|n| Term::atom(&n.to_string())).collect());
    let Term::List(read) = Term::from_bytes(&atoms.to_bytes().unwrap()).unwrap() else { panic!() };
    assert!(read.iter().all(|it| matches!(it, Term::Atom(name) if Arc::strong_count(name) == 1)));
}

#[test]
fn rust_values_have_the_shapes_of_elixir() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(rename = "Elixir.Shop.Item")]
    struct Item {
        sku: String,
        count: Option<u128>,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Event {
        SoldOut,
        Moved(u8, u8),
    }
    #[track_caller]
    fn check<T: Serialize + DeserializeOwned + PartialEq + fmt::Debug>(value: &T, text: &str) {
        let term: Term = text.parse().unwrap();
        assert_eq!(Term::from_value(value).unwrap(), term);
        assert_eq!(&term.into_value::<T>().unwrap(), value);
    }
    let item = |count| Item { sku: "a".to_owned(), count };
    check(&item(None), r#"%{__struct__: Shop.Item, sku: "a", count: nil}"#);
    check(
        &item(Some(1 << 64)),
        r#"%{__struct__: Shop.Item, sku: "a", count: 18446744073709551616}"#,
    );
    check(&vec![Event::SoldOut, Event::Moved(1, 2)], "[:sold_out, {:moved, 1, 2}]");
    check(&(Ok::<(), u8>(()), Ok::<u8, u8>(1), Err::<u8, u8>(2)), "{:ok, {:ok, 1}, {:error, 2}}");
    check(&Keywords(BTreeMap::from([("a".to_owned(), Charlist("é".to_owned()))])), "[a: [233]]");
    assert!(Term::from_value(&f64::NAN).is_err());
    assert!(Term::Integer(256).into_value::<u8>().is_err());
}

#[test]
fn json_loses_no_digit_and_no_key() {
    let read = Term::parse_json(br#" {"a": [123456789012345678901234567890, 1.5, "7", null]}"#);
    assert_eq!(read, r#"%{"a" => [123456789012345678901234567890, 1.5, "7", nil]}"#.parse());
    let map: Term = r#"%{:a => 1, "a" => 2}"#.parse().unwrap();
    assert_eq!(map.to_json(), serde_json::json!({":a": 1, "\"a\"": 2}));
}

use std::{
    collections::BTreeMap,
    fmt::Debug,
    net::IpAddr,
    num::NonZeroU32,
    time::{Duration, SystemTime},
};

use crate::postcard;
use proptest::prelude::*;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::shape::*;

trait Value: Serialize + DeserializeOwned + 'static {}
impl<T: Serialize + DeserializeOwned + 'static> Value for T {}

fn written<T: Value, R: Value>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(value, Signature::of::<T, R>(), &mut bytes).unwrap();
    bytes
}

/// Sends `value` to a reader of `R`.
fn send<R: Value>(value: &impl Value) -> Result<R, String> {
    let read = read(&written::<_, ()>(value), Signature::of::<R, ()>(), false);
    read.map(|it| it.0).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_refused<R: Value + Debug>(value: &impl Value, text: &str) {
    let error = send::<R>(value).unwrap_err();
    assert!(error.contains(text), "{error}");
}

/// Checks postcard, its translation, the tokens and the traced shape. Another reply makes the fingerprints differ.
#[track_caller]
fn assert_survives<T: Value + Debug + PartialEq>(value: &T) {
    assert_eq!(send::<T>(value).as_ref(), Ok(value));
    let translated = read::<T>(&written::<T, u8>(value), Signature::of::<T, ()>(), false);
    assert_eq!(translated.as_ref().map(|it| (&it.0, it.1)), Ok((value, ReplyForm::Names)));
    let mut tokens = Vec::new();
    write_reply(value, ReplyForm::Names, &mut tokens).unwrap();
    assert_eq!(read_reply::<T>(&tokens).as_ref(), Ok(value));
    if let Ok(traced) = portable::with_names(value) {
        assert_eq!(portable::read_by_names::<T>(&traced).as_ref(), Ok(value));
    }
}

macro_rules! types {
    ($($item:item)*) => {$(#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)] $item)*};
}

types! {
    struct Transfer { from: String, to: String, cents: u32 }
    enum Role { Owner, Guest }
    enum Tree { Leaf(i8), Pair(Box<Self>, Box<Self>), Named { name: char, rest: Vec<Self> }, Other { size: u128 } }
    struct Id(u64);
    struct Wide { unit: (), id: Id, ratio: f32, big: i128, flags: Option<Option<bool>>, by_id: BTreeMap<u16, (i64, [u8; 3])> }
}

fn transfer() -> Transfer {
    Transfer { from: "ada".into(), to: "bob".into(), cents: 501 }
}

#[test]
fn reordered_and_widened_fields_keep_their_meaning() {
    types! { struct New { cents: i64, to: String, from: Option<String> } }
    let new = New { cents: 501, to: "bob".into(), from: Some("ada".into()) };
    assert_eq!(send(&transfer()), Ok(new.clone()));
    assert_eq!(send(&new), Ok(transfer()));
    assert_refused::<Transfer>(
        &New { cents: -5, ..new.clone() },
        "Transfer.cents: invalid value: integer `-5`",
    );
    assert_refused::<Transfer>(
        &New { from: None, ..new },
        "Transfer.from: invalid type: an empty option",
    );
}

#[test]
fn an_added_field_is_dropped_only_while_it_is_empty() {
    types! { struct New { from: String, memo: Option<String>, to: String, cents: u32 } }
    let new = send::<New>(&transfer()).unwrap();
    assert_eq!((&new.memo, send(&new)), (&None, Ok(transfer())));
    assert_refused::<Transfer>(
        &New { memo: Some(String::new()), ..new },
        "Transfer.memo: the field has a value",
    );
}

#[test]
fn a_required_field_is_not_invented() {
    types! { struct New { from: String, to: String, cents: u32, is_dry_run: bool } }
    assert_refused::<New>(&transfer(), "New: missing field `is_dry_run`");
}

#[test]
fn a_renamed_field_needs_an_alias_and_then_works_in_both_directions() {
    types! {
        struct Renamed { payer: Option<String>, to: String, cents: u32 }
        struct Aliased { #[serde(alias = "from")] payer: String, to: String, cents: u32 }
    }
    assert_refused::<Renamed>(&transfer(), "Renamed.from: the field has a value");
    let new = send::<Aliased>(&transfer()).unwrap();
    assert_eq!((new.payer.as_str(), send(&new)), ("ada", Ok(transfer())));
}

#[test]
fn variants_are_matched_by_name() {
    types! { enum New { #[serde(alias = "Owner")] Founder, Admin, Guest { note: Option<u8> } } }
    assert_eq!(send(&Role::Guest), Ok(New::Guest { note: None }));
    assert_eq!(send(&[New::Guest { note: None }, New::Founder]), Ok([Role::Guest, Role::Owner]));
    assert_refused::<Role>(&New::Admin, "Role::Admin: unknown variant");
    assert_refused::<Role>(&New::Guest { note: Some(1) }, "Guest.note: the field has a value");
}

#[test]
fn no_number_is_rounded_and_no_kind_is_reinterpreted() {
    assert_eq!(
        (send(&0.5_f64), send(&7_u64), send(&'a')),
        (Ok(0.5_f32), Ok(7.0_f64), Ok("a".to_owned()))
    );
    assert_refused::<f32>(&0.1_f64, "would round");
    assert_refused::<f32>(&16_777_217_u32, "would round");
    assert_refused::<f64>(&u64::MAX, "would round");
    assert_refused::<f64>(&u128::MAX, "would round");
    assert_refused::<u64>(&1.0_f64, "a float");
    assert_refused::<bool>(&1_u8, "an integer");
    assert_refused::<char>(&"ab".to_owned(), "a character");
    assert_refused::<String>(&std::ffi::CString::new("a").unwrap(), "bytes");
    assert_refused::<(u8, u8)>(&(1_u8, 2_u8, 3_u8), "more elements");
    assert_refused::<Transfer>(&("a".to_owned(), "b".to_owned(), 1_u32), "a list or tuple");
}

#[test]
fn a_skipped_field_is_sent_with_names_and_never_as_postcard() {
    types! { struct Line { #[serde(default, skip_serializing_if = "Option::is_none")] note: Option<u8>, quantity: u8, price: u8 } }
    let line = Line { note: None, quantity: 1, price: 7 };
    assert_survives(&line);
    assert!(!Trailer::of(&written::<_, ()>(&line)).unwrap().has_postcard());
    let error = write_reply(&line, ReplyForm::Postcard, &mut Vec::new()).unwrap_err();
    assert!(error.to_string().contains("`note` is skipped"), "{error}");
}

#[test]
fn types_that_postcard_cannot_carry_are_sent_with_names() {
    types! {
        #[serde(untagged)] enum Either { Number(u32), Role(Role), Tree { tree: Tree } }
        struct Flat { id: u8, #[serde(flatten)] rest: Transfer }
    }
    assert_survives(&[
        Either::Number(3),
        Either::Role(Role::Guest),
        Either::Tree { tree: Tree::Leaf(-1) },
    ]);
    assert_survives(&Flat { id: 1, rest: transfer() });
}

#[test]
fn the_types_of_the_standard_library_have_complete_shapes() {
    type Std = (
        NonZeroU32,
        IpAddr,
        Duration,
        SystemTime,
        Result<u8, String>,
        BTreeMap<String, Tree>,
        std::ops::Range<u8>,
    );
    assert!(!Signature::of::<Std, Wide>().needs_names);
    let (address, time) = ("::1".parse().unwrap(), Duration::new(3, 4));
    assert_survives::<Std>(&(
        NonZeroU32::MIN,
        address,
        time,
        SystemTime::UNIX_EPOCH + time,
        Err("e".into()),
        [].into(),
        1..2,
    ));
}

#[test]
fn a_part_behind_a_refused_sample_is_still_matched_by_name() {
    types! { #[serde(try_from = "String")] struct Email(String); enum New { Owner, Admin, Guest } }
    impl TryFrom<String> for Email {
        type Error = &'static str;
        fn try_from(text: String) -> Result<Self, &'static str> {
            text.contains('@').then_some(Self(text)).ok_or("no address")
        }
    }
    let email = Email("a@b".into());
    assert_eq!(
        Signature::of::<(Email, Role), ()>().fingerprint,
        Signature::of::<(Email, New), ()>().fingerprint
    );
    assert_eq!(send(&(email.clone(), Role::Guest)), Ok((email, New::Guest)));
}

#[test]
fn a_reply_that_no_caller_could_read_is_refused_beforehand() {
    types! {
        struct More { from: String, to: String, cents: u64, fee: u8 }
        struct Optional { from: String, to: String, cents: u64, fee: Option<u8> }
        struct Defaulted { from: String, to: String, cents: u64, #[serde(default)] fee: u8 }
        struct Retyped { from: String, to: u8, cents: u32 }
    }
    fn call<Caller: Value, Callee: Value>() -> Result<(), String> {
        let own = Signature::of::<u8, Result<Callee, ()>>();
        read::<u8>(&written::<_, Result<Caller, ()>>(&1_u8), own, true)
            .map(drop)
            .map_err(|it| it.to_string())
    }
    assert_eq!(
        [call::<Transfer, Optional>(), call::<Defaulted, Transfer>(), call::<Tree, Box<Tree>>()],
        [Ok(()), Ok(()), Ok(())]
    );
    assert!(
        call::<Transfer, More>().unwrap_err().contains("reply: More.fee: the field has a value")
    );
    assert!(call::<More, Transfer>().unwrap_err().contains("missing field `fee`"));
    assert!(
        call::<Transfer, Retyped>().unwrap_err().contains("Retyped.to: u8 cannot be read as text")
    );
}

#[test]
fn the_encoding_is_fixed() {
    let own = Signature::of::<Role, Option<u8>>();
    assert_eq!(
        own.encoded(),
        b"\x03\x0f\x04Role\x02\x05Owner\x01\0\x05Guest\x02\0\x01\x01\x02\x09\x01\x03\x08"
    );
    let end =
        [&own.fingerprint.to_le_bytes()[..], b"\x01\0\0\0\x15\0\0\0\xf3\x9d\xb7\x01"].concat();
    assert_eq!(written::<_, Option<u8>>(&Role::Guest), [&[1], &end[..]].concat());
    let mut tokens = Vec::new();
    named::write(&(Tree::Other { size: 3 }, Some(-1), "a"), &mut tokens).unwrap();
    assert_eq!(tokens, b"\x09\x0d\x05Other\x0a\x0c\x04size\x02\x03\x0b\x08\x03\x01\x05\x01a\x0b");
}

#[test]
fn postcard_that_ends_with_a_forwarded_value_has_no_trailer() {
    let forwarded = written::<_, ()>(&transfer());
    let bytes = postcard::to_vec(&forwarded).unwrap();
    assert_eq!(
        read(&bytes, Signature::of::<Vec<u8>, ()>(), true),
        Ok((forwarded, ReplyForm::Postcard))
    );
}

fn trees() -> impl Strategy<Value = Tree> {
    let leaves = prop_oneof![
        any::<i8>().prop_map(Tree::Leaf),
        any::<u128>().prop_map(|size| Tree::Other { size })
    ];
    leaves.prop_recursive(4, 16, 3, |inner| {
        prop_oneof![
            (inner.clone(), inner.clone()).prop_map(|(a, b)| Tree::Pair(a.into(), b.into())),
            (any::<char>(), prop::collection::vec(inner, 0..3))
                .prop_map(|(name, rest)| Tree::Named { name, rest }),
        ]
    })
}

proptest! {
    #[test]
    fn each_encoding_keeps_a_value_and_postcard_is_unchanged(
        tree in trees(), id: u64, ratio in -1e9_f32..1e9, big: i128, flags: Option<Option<bool>>,
        by_id in prop::collection::btree_map(any::<u16>(), any::<(i64, [u8; 3])>(), 0..4),
    ) {
        let value = (Wide { unit: (), id: Id(id), ratio, big, flags, by_id }, tree);
        assert_survives(&value);
        let bytes = written::<_, ()>(&value);
        let postcard = &bytes[..Trailer::of(&bytes).unwrap().postcard_bytes];
        prop_assert_eq!(postcard, postcard::to_vec(&value).unwrap());
    }

    #[test]
    fn no_input_panics(shape in prop::collection::vec(0_u8..16, 0..24), bytes in prop::collection::vec(0_u8..14, 0..400)) {
        drop(named::read::<serde::de::IgnoredAny>(&bytes));
        if let Ok(shape) = postcard::from_bytes::<tree::Shape>(&shape) {
            drop(positional::add_names(&shape, &bytes));
            drop(compare::check(&shape, &Signature::of::<Tree, ()>().value));
        }
    }
}

#[test]
fn a_portable_value_is_read_by_names_and_begins_with_its_postcard() {
    types! { struct New { to: String, from: String, cents: i64 } }
    let own = Signature::of::<Transfer, ()>();
    let plain = portable::plain(&transfer(), own).unwrap();
    let signed = portable::with_signature(plain.clone(), own.encoded());
    let named = portable::with_names(&transfer()).unwrap();
    for (bytes, beside) in [(plain, Some(own.encoded())), (signed, None), (named, None)] {
        assert_eq!(postcard::from_bytes(&bytes), Ok(transfer()));
        assert_eq!(portable::read(&bytes, beside), Ok(transfer()));
        let new = New { to: "bob".into(), from: "ada".into(), cents: 501 };
        assert_eq!(portable::read(&bytes, beside), Ok(new));
        assert!(portable::read::<Role>(&bytes, beside).is_err());
    }
}

#[test]
fn the_names_of_a_long_list_take_the_space_of_one_element() {
    let overhead = |len| {
        let value = vec![(transfer(), Role::Guest); len];
        portable::with_names(&value).unwrap().len() - postcard::to_vec(&value).unwrap().len()
    };
    assert_eq!(overhead(10_000), overhead(1));
}

#[test]
fn a_list_whose_elements_differ_in_kind_keeps_its_values() {
    types! { #[serde(untagged)] enum Either { Number(u32), Text(String) } }
    assert_survives(&vec![Either::Number(1), Either::Text("a".into())]);
}

use futures_util::FutureExt as _;
use purlin_tables::ColumnType;

use super::*;
use crate::commands::{cell::Decimal, export::CsvWriter};

/// Returns a table with the key `id`, a unique `email` and an index on `home.city`.
fn table() -> TableReport {
    let index = |field: &str, unique| {
        let mut index = api::IndexReport::default();
        (index.fields, index.unique) = (vec![field.to_owned()], unique);
        index
    };
    let mut table = TableReport::default();
    table.key = vec!["id".to_owned()];
    table.indexes = vec![index("email", true), index("home.city", false)];
    table
}

/// Returns the rows of `file`, one on each line, and the notes.
fn read_known(
    file: &[u8],
    options: &CsvOptions,
    known: &KnownFields<'_>,
) -> Result<(String, String), String> {
    let notes = &mut Vec::new();
    let input = Input::new(input::spool(file)?, None, notes)?;
    let source = Source::new(input, None, options, known, notes)?;
    source.check(known, &|| (), notes)?;
    let rows = source.rows()?.map(|row| Ok(json::on_one_line(&row?.text)));
    Ok((rows.collect::<Result<Vec<_>, String>>()?.join("\n"), notes.join("\n")))
}

fn read_with(file: &[u8], options: &CsvOptions, sample: &[RawJson]) -> Result<String, String> {
    read_known(file, options, &KnownFields::new(&table(), sample)).map(|it| it.0)
}

fn notes(file: &str, sample: &[RawJson]) -> String {
    let options = CsvOptions::default();
    read_known(file.as_bytes(), &options, &KnownFields::new(&table(), sample)).unwrap().1
}

/// Returns the values of the field `v`, separated by spaces.
fn values(rows: &str) -> String {
    let values = rows.lines().map(|row| json::Fields::parse(row).unwrap().get("v").unwrap());
    values.collect::<Vec<_>>().join(" ")
}

fn read(file: impl AsRef<[u8]>) -> Result<String, String> {
    read_with(file.as_ref(), &CsvOptions::default(), &[])
}

/// Imports a column with these cells, and returns its values, separated by spaces.
fn column(cells: &[&str], options: &CsvOptions) -> Result<String, String> {
    let rows: String = (1..).zip(cells).map(|(id, cell)| format!("{id};{cell}\n")).collect();
    read_with(format!("id;v\n{rows}").as_bytes(), options, &[]).map(|rows| values(&rows))
}

fn export(rows: &[String]) -> String {
    let (mut writer, mut file) = (CsvWriter::new().unwrap(), String::new());
    rows.iter().for_each(|row| writer.push(row).unwrap());
    let mut write_line = |line: &str| {
        file.extend([line, "\n"]);
        Ok(())
    };
    writer.finish(&table().key, ",", false, &mut write_line).now_or_never().unwrap().unwrap();
    file
}

#[test]
fn files_as_spreadsheets_save_them_give_the_same_rows() {
    let plain = "id,name,price\n1,\"Zoë, A.\",1.10\n2,Bob,3\n";
    let semicolons = "id;name;price\n1;Zoë, A.;1,10\n2;Bob;3\n";
    let expected =
        "{\"id\":1,\"name\":\"Zoë, A.\",\"price\":1.10}\n{\"id\":2,\"name\":\"Bob\",\"price\":3}";
    let utf16 =
        |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
    let encoded: [Vec<u8>; 4] = [
        utf16(&format!("\u{feff}{plain}"), u16::to_le_bytes),
        utf16(&format!("\u{feff}{expected}"), u16::to_le_bytes),
        utf16(plain, u16::to_be_bytes),
        encoding_rs::WINDOWS_1252.encode(semicolons).0.into(),
    ];
    let texts = [
        plain.trim_end().to_owned(),
        format!("\u{feff}{}", plain.replace('\n', "\r\n")),
        plain.replace('\n', "\r"),
        plain.replace('\n', ",,\n \n,,,,\n"),
        plain.replace("id,", " ID ,"),
        plain.replace("1,\"", "1, \"").replace("Bob", " Bob "),
        format!("[Report] \"Q3\"\n\"Q3\" sales,,\nID,7\n\n{plain}"),
        format!("sep=;\n{semicolons}"),
        semicolons.replace(';', "\t").replace("1,10", "1.10"),
        format!("[\n{}\n]", expected.replace('\n', ",").replace('{', "{\n  ")),
    ];
    for file in texts.map(String::into_bytes).into_iter().chain(encoded) {
        assert_eq!(read(&file).as_deref(), Ok(expected), "{}", file.escape_ascii());
    }
}

#[test]
fn an_error_names_its_line_and_cause() {
    for (file, expected) in [
        (&b" \n"[..], "it is empty"),
        (b"PK\x03\x04\x14", "it is a workbook"),
        (b"id,a\n1,\xc3\xa9\n2,\xe9\n", "line 3: the text is not UTF-8"),
        (b"id,a\n1,\xc4\xe5\xef\xee\n", "line 2: the text is not UTF-8"),
        (b"nr,a\n1,2\n", "line 1: no header names the key id"),
        (b"id,a,a\n", "line 1: columns 2 and 3 are both \"a\""),
        (b"id,a\r1,\"x\ry\"\r\r2\r", "line 5: the row has only 1 of"),
        (b"id,a\r\n1,x\r\n2,x,y\r\n", "line 3: the row has 3 cells"),
        (b"id,,a\n1,x,y\n", "line 2: column 2 has the value \"x\", but no name"),
        (b"id,a\n1,\"x\n2,y\n", "line 2: the quote in column 2 is not closed"),
        (b"id,a\n1,\"x\n2,\"y\"\n", "line 2: the quote in column 2 is not closed"),
        (b"id,a\n1,x\nid,a\n", "line 3: the header is repeated"),
        (b"id,a\nb,x\n\xef\xbb\xbfid,a\n", "line 3: the header is repeated"),
        (b"id;a;day\n1;1.200;24.12\n", "line 2: column \"a\" has \"1.200\", whose mark may"),
        (b"id,a\n1,x\n,y\n", "line 3: the key \"id\" is empty"),
        (b"id,a\n1,2\n2,3\nTotal,5\n", "line 4: column \"id\" has \"Total\""),
        (b"id;a;b\n1;0,5;1.234\n", "line 2: column \"b\" has \"1.234\", but other columns"),
        (b"id;a\n1;12.500\n2;999\n", "line 2: column \"a\" has \"12.500\", whose mark may"),
        (b"id,a\n9,2\n10,3\nYhteensa,5\n", "line 4: column \"id\" has \"Yhteensa\""),
        (b"id,a\n10,x\n1.0e1,y\n", "line 3: line 2 has the same key: id 1.0e1"),
        (b"id,email\n1,\n2,\n3,a\n4,a\n", "line 5: line 4 has the same unique value"),
        (b"{\"id\":1}\n{\"a\":1}", "line 2: the row lacks the key"),
        (b"{\"id\":1}\n{\n\"id\":2,}", "line 3: trailing comma"),
        (b"{\"id\":1,\"home\":{\"city\":[]}}", "line 1: \"home.city\" is an array"),
    ] {
        let error = read(file).unwrap_err();
        assert!(error.starts_with(expected), "{}: {error}", file.escape_ascii());
    }
}

#[test]
fn a_value_above_a_limit_is_refused_with_its_line() {
    for (before, size, expected) in [
        ("b,,", 1 << 20, "line 3: row of"),
        ("b,,", 5 << 20, "line 3: the row exceeds"),
        ("b,", 1_024, "line 3: index email has"),
        ("", 512, "line 3: the key has"),
    ] {
        let after = ",".repeat(2 - before.matches(',').count());
        let error = read(format!("id,email,a\na,,\n{before}{}{after}", "x".repeat(size)));
        assert!(error.as_ref().unwrap_err().starts_with(expected), "{error:.200?}");
    }
}

#[test]
fn the_type_of_a_column_changes_no_value() {
    let long = "123456789012345678901234567890";
    for (cells, expected) in [
        (&["007", "12"][..], r#""007" "12""#),
        (&["1.10", "", "-1e99", long], &format!("1.10 null -1e99 {long}")),
        (&[".097", "-.5", "1"], "0.097 -0.5 1"),
        (&[",5", "−1,5"], "0.5 -1.5"),
        (&["12.500", "0.125"], "12.500 0.125"),
        (&["31e659", "12"], r#""31e659" "12""#),
        (&["+49 30 1", "'s-Hertogenbosch", "null"], r#""+49 30 1" "'s-Hertogenbosch" "null""#),
        (&["TRUE", "false", "[1]"], "true false [1]"),
        (&["\" a \"", "\"b\"\"\nc\"", "5\" nail"], r#"" a " "b\"\nc" "5\" nail""#),
        (&["1,234", "2"], r#""1,234" "2""#),
        (&["192.168.100.200", "171 234 567"], r#""192.168.100.200" "171 234 567""#),
        (&["1.234,50", "-0,5", "1\u{a0}000"], "1234.50 -0.5 1000"),
    ] {
        assert_eq!(column(cells, &CsvOptions::default()).unwrap(), expected);
    }
}

#[test]
fn options_resolve_an_ambiguous_column() {
    let decimal = |it| CsvOptions { decimal: Some(it), ..CsvOptions::default() };
    let typed = |it| CsvOptions { types: vec![("V".to_owned(), it)], ..CsvOptions::default() };
    assert_eq!(column(&["1,234", "1.000"], &decimal(Decimal::Comma)).unwrap(), "1.234 1000");
    assert_eq!(column(&["1,234", "1.000"], &decimal(Decimal::Point)).unwrap(), "1234 1.000");
    assert_eq!(column(&["2.50", "3"], &decimal(Decimal::Comma)).unwrap(), "2.50 3");
    let mixed = column(&["2.50", "1.500"], &decimal(Decimal::Comma));
    assert!(mixed.unwrap_err().starts_with("line 3"));
    assert_eq!(column(&["1", ""], &typed(ColumnType::Text)).unwrap(), r#""1" """#);
    assert!(column(&["1", "n/a"], &typed(ColumnType::Number)).unwrap_err().starts_with("line 3"));
}

#[test]
fn stored_rows_decide_the_names_and_types_of_columns() {
    let read =
        |file: &str, row: &str| read_with(file.as_bytes(), &CsvOptions::default(), &[row.into()]);
    let rows = read("Id,First Name\n12,Bo", r#"{"id":"007","first_name":"Al"}"#);
    assert_eq!(rows.unwrap(), r#"{"id":"12","first_name":"Bo"}"#);
    assert!(read("id\n1\n007", r#"{"id":1}"#).unwrap_err().starts_with("line 3"));
}

#[test]
fn a_later_file_keeps_the_stored_types_or_is_refused() {
    for (stored, cells, expected) in [
        ("1", ["5551234", "0301234"], Err("line 3: column \"v\" has \"0301234\", but the stored")),
        ("1", ["2", "n/a"], Err("line 3")),
        ("1", ["TRUE", "FALSE"], Err("line 2")),
        ("1", ["\"1,234\"", "5"], Err("line 2: column \"v\" has \"1,234\", whose mark may")),
        ("1", ["\"1,234.5\"", "1 000"], Ok("1234.5 1000")),
        ("1", ["\"12\"", ""], Ok("12 null")),
        ("1", ["12", "'a"], Ok(r#"12 "a""#)),
        ("true", ["True", "false"], Ok("true false")),
        ("true", ["1", "0"], Err("line 2")),
        ("\"a\"", [".5", "true"], Ok(r#"".5" "true""#)),
    ] {
        let file = format!("id,v\n1,{}\n2,{}", cells[0], cells[1]);
        let sample = [format!(r#"{{"id":0,"v":{stored}}}"#).into()];
        match (read_with(file.as_bytes(), &CsvOptions::default(), &sample), expected) {
            (Ok(rows), Ok(expected)) => assert_eq!(values(&rows), expected),
            (Err(error), Err(expected)) => assert!(error.starts_with(expected), "{error}"),
            (other, _) => panic!("{file}: {other:?}"),
        }
    }
}

#[test]
fn a_declared_type_decides_in_every_format() {
    let mut table = table();
    table.types.insert("v".to_owned(), "text".to_owned());
    let read = |file: &str, types| {
        let options = CsvOptions { types, ..CsvOptions::default() };
        read_known(file.as_bytes(), &options, &KnownFields::new(&table, &[]))
            .map(|it| values(&it.0))
    };
    assert_eq!(read("id,V\n1,12\n2,", vec![]).unwrap(), r#""12" null"#);
    for (file, types) in
        [("id,v\n1,12", vec![("v".to_owned(), ColumnType::Number)]), (r#"{"id":1,"v":12}"#, vec![])]
    {
        assert!(read(file, types).unwrap_err().ends_with("the table declares the type text"));
    }
}

#[test]
fn quotes_mark_digits_as_text_unless_every_cell_has_them() {
    let read = |file: &str| values(&read(file.replace('\'', "\"")).unwrap());
    assert_eq!(read("'id','v'\n1,'12345'\n2,'2E3'"), r#""12345" "2E3""#);
    assert_eq!(read("'id','v'\n'1','12345'\n'2','7'"), "12345 7");
    assert_eq!(read("id,v\n1,'12345'\n2,7"), "12345 7");
}

#[test]
fn only_the_guessed_types_are_printed() {
    let notes = notes("id,a,b,c,d,e\n1,x,2,TRUE,[],", &[r#"{"id":0}"#.into()]);
    assert!(notes.starts_with("guessed the types a=text, b=number, c=boolean, d=JSON;"), "{notes}");
}

#[test]
fn a_doubtful_value_gets_a_warning_with_its_line() {
    for file in [
        "id,v\na,1\nb,2E3",
        "id,v\na,1\nb,1.23457E+15",
        "id;v\na;1\nb;1,23457E+15",
        "id\tv\na\t1\nb\t12.500",
        "id\tv\tw\na\t1\t2.5\nb\t12.500\t1",
        "id,v,w\na,bolt,5\nb,\",6\nc,\",7\nd,nut,8",
        "id,v\na,x\nID,V\nb,y",
        "id,v,w\na,1,\"0,5\"\nb,12.500,1",
        "id,v\na,1\nGrand Total,1",
        "id,v\na,1\nSource: census,",
        "{\"id\":\"a\"}\n\n{\"id\":\"b\",\"n\":\"1\"}",
    ] {
        let notes = notes(file, &[r#"{"id":"z","n":1}"#.into()]);
        assert!(notes.contains("warning: line 3: "), "{file}: {notes}");
    }
}

#[test]
fn text_keys_survive_export_and_import() {
    for keys in [["101", "102", "Lobby"], ["1", "2", "Total"], ["a", "b", "id"]] {
        let rows = keys.map(|key| format!(r#"{{"id":"{key}","v":"v"}}"#));
        assert_eq!(read(export(&rows)).unwrap(), rows.join("\n"));
    }
    let earlier_export = read("id,v\n101,1\n102,2\nLobby,3").unwrap();
    assert!(earlier_export.starts_with(r#"{"id":"101""#), "{earlier_export}");
}

#[test]
fn a_number_beyond_the_range_of_a_float_survives_export_and_import() {
    assert_eq!(values(&read(export(&[r#"{"id":1,"v":1e400}"#.to_owned()])).unwrap()), "1e+400");
}

#[test]
fn any_two_values_of_a_column_survive_export_and_import() {
    let texts = "|a|007|42|-1|true|TRUE|null|[1]|'|''|'a|'42|'=1|=1|+49| =1|\t| a |a\r\n\"b\"|1,5|a;b|.5|'.5";
    let others = ["null", "1.10", "1e+400", "-5", "false", r#"{"a":["b,\"c"]}"#].map(str::to_owned);
    let values: Vec<_> = texts.split('|').map(json::string).chain(others).collect();
    let row = |id: usize, value_of: &dyn Fn(usize) -> usize| {
        let field = |at| format!(r#","={at}":{}"#, values[value_of(at)]);
        format!(r#"{{"id":{id}{}}}"#, (0..values.len().pow(2)).map(field).collect::<String>())
    };
    let rows = [row(1, &|at| at / values.len()), row(2, &|at| at % values.len())];
    let file = export(&rows);
    assert_eq!(read(&file).unwrap(), rows.join("\n"));
    for cell in records::Records::new(file.as_bytes(), b',').flat_map(|it| it.unwrap().cells) {
        let is_formula = cell.trim_start().starts_with(['=', '+', '-', '@']);
        assert!(!is_formula || cell == "-5", "{cell}");
    }
}

#[test]
fn a_code_that_looks_like_a_huge_exponent_stays_text() {
    assert_eq!(["31e659", "1.5E+10"].map(crate::commands::cell::is_number), [false, true]);
}

#[test]
fn the_export_of_an_empty_table_imports_as_no_rows() {
    let (table, notes, options) = (table(), &mut Vec::new(), CsvOptions::default());
    let known = KnownFields::new(&table, &[]);
    let input = Input::new(input::spool(&b""[..]).unwrap(), None, notes).unwrap();
    let source = Source::new(input, Some(Format::Jsonl), &options, &known, notes).unwrap();
    assert_eq!(source.check(&known, &|| (), notes), Ok(0));
}

#[test]
fn a_title_that_could_be_the_header_gets_a_warning() {
    assert!(notes("Export by,id\nid,name\n1,Ada\n", &[]).contains("line 2 names the key too"));
    assert!(!notes("id,name\n1,Ada\n", &[]).contains("names the key"));
}

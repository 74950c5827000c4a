use super::*;

const ORDERS: &str = "name,count,note\n\"Berg, Anna\",007,\"say \"\"hi\"\"\"\nbörje,1.234,5\" disk\n";
const RECORDS: [&str; 2] = [
    r#"Berg, Anna => {"name":"Berg, Anna","count":"007","note":"say \"hi\""}"#,
    r#"börje => {"name":"börje","count":"1.234","note":"5\" disk"}"#,
];

fn keyed() -> CsvArgs {
    CsvArgs { key_column: Some("name".into()), ..CsvArgs::default() }
}

/// Returns a line for each record, failure and notice, or for the error that ends the input.
fn read_with(input: impl Into<Vec<u8>>, args: &CsvArgs) -> Vec<String> {
    let mut reader = match CsvReader::open(Box::new(Cursor::new(input.into())), args, Some("NULL".into())) {
        Ok(reader) => reader,
        Err(error) => return vec![format!("error: {error}")],
    };

    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let chunks = std::iter::from_fn(|| Some(reader.read_chunk().unwrap()).filter(|chunk| !chunk.is_empty()));
    let describe = |item| match item {
        InputItem::Row { record: Ok(CsvRecord { key, value, .. }), .. } => {
            format!("{} => {}", text(key.as_deref().unwrap_or(b"(none)")), text(&value))
        }
        InputItem::Row { line, record: Err(error), .. } => format!("line {line}: {error}"),
        InputItem::Notice(notice) => notice.into_owned(),
        other => panic!("{other:?}"),
    };
    chunks.flatten().map(describe).collect()
}

fn read(input: impl Into<Vec<u8>>) -> Vec<String> {
    read_with(input, &keyed())
}

#[track_caller]
fn assert_starts(found: &[String], expected: &[&str]) {
    let is_match = found.len() == expected.len() && found.iter().zip(expected).all(|(a, b)| a.starts_with(b));
    assert!(is_match, "{found:#?}");
}

#[test]
fn csv_as_spreadsheets_save_it_gives_the_same_records() {
    let with_delimiter = |delimiter: &str| ORDERS.replace(',', delimiter).replace(&format!("{delimiter} "), ", ");
    let utf16 = |text: String| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    for (case, input) in [
        ("plain", ORDERS.as_bytes().to_vec()),
        ("no final line feed", ORDERS.trim_end().into()),
        ("byte order mark and CRLF", format!("\u{feff}{}", ORDERS.replace('\n', "\r\n")).into()),
        ("carriage returns", ORDERS.replace('\n', "\r").into()),
        ("semicolons", with_delimiter(";").into()),
        ("declared delimiter", format!("sep=:\r\n{}", with_delimiter(":")).into()),
        ("UTF-16 with tabs", utf16(format!("\u{feff}{}", with_delimiter("\t").replace('\n', "\r\n")))),
        ("empty rows", format!("\n,,\n{},,\n\x1a", ORDERS.replace('\n', "\n\n")).into()),
        ("empty columns", format!(",{}", ORDERS.replace('\n', ",,\n,")).into()),
        ("padded names", ORDERS.replace("name,count", "name\u{a0}, count").into()),
    ] {
        assert_eq!(read(input), RECORDS, "{case}");
    }
}

#[test]
fn csv_rows_that_cross_read_buffers_keep_their_fields_and_line_numbers() {
    let found = read(format!("name,note\r\n{}short\r\n", "ada,\"two\r\nlines\"\r\n".repeat(3_000)));
    assert!(found[..3_000].iter().all(|record| record == r#"ada => {"name":"ada","note":"two\r\nlines"}"#));
    assert_starts(&found[3_000..], &["line 6002: the row has 1 field, but the header row (line 1) has 2"]);
}

#[test]
fn csv_row_that_could_be_misread_is_reported_with_its_line_and_the_others_are_sent() {
    let found = read(&b"name,note\nada,1,5\n\nb\xf6rje,x\ncy,\"a\"b\ndi,ok\ned,\"open\nflo,lost\n"[..]);
    let expected = [
        "line 2: the row has 3 fields, but the header row (line 1) has 2; put fields",
        "line 4: column \"name\" is not UTF-8; save the file",
        "line 5: field 2 starts with a quote but does not end with one",
        "di => ",
        "line 7: field 2 starts with a quote but does not end with one",
    ];
    assert_starts(&found, &expected);
    assert_starts(&read(",name\n0,ada\n"), &["line 2: column 1 has a value, but no name"]);
}

#[test]
fn csv_space_after_the_delimiter_is_removed_only_if_the_header_row_has_it_too() {
    let expected = [r#"ada => {"n":"1","name":"ada"}"#, "line 3: field 2 has a space before its opening quote"];
    assert_starts(&read("n, name\n1, ada\n2, \"bob\"\n"), &expected);
    assert_eq!(read("n,name\n1, ada\n"), [r#" ada => {"n":"1","name":" ada"}"#]);
}

#[test]
fn csv_with_unusable_header_row_sends_nothing_and_names_the_cause() {
    for (input, cause) in [
        (&b"id,note\n1,x\n"[..], "the header row has no column \"name\", only \"id\", \"note\""),
        (b"name,note,note\n", "the header row has two columns named \"note\""),
        (b"name;a,b\n", "the delimiter of the header row may be ',' or ';'"),
        (b"name,gr\xf6\xdfe\n", "the header row is not UTF-8"),
        (b"n\0a\0m\0e\0\n\0", "the input is binary, UTF-32, or UTF-16 without"),
        (b"PK\x03\x04\x14\0", "the input is a workbook"),
        (b"[\n{\"name\":\"ada\"}\n]", "the input is JSON"),
    ] {
        assert_starts(&read(input), &[&format!("error: line 1: {cause}")]);
    }
    assert!(read("").is_empty());
}

#[test]
fn csv_title_is_never_taken_for_the_header_row_and_can_be_skipped() {
    for title in ["Orders\n\nname;count\nada;2\n", "Orders\n\nname,count\nada,2\n", "Orders,\n,\nname,count\nada,2\n"] {
        let found = read_with(title, &CsvArgs::default());
        assert!(found.len() == 2 && found.iter().all(|line| line.ends_with("use --skip-lines")), "{found:#?}");

        let args = CsvArgs { skip_lines: Some(1), ..keyed() };
        assert_eq!(read_with(title, &args), [r#"ada => {"name":"ada","count":"2"}"#]);
    }
}

#[test]
fn csv_key_column_ignores_case_and_gives_no_key_for_an_empty_or_null_field() {
    let expected = [
        r#"(none) => {"Name":"","n":"1"}"#,
        "line 3: skipping a repeated header row",
        r#"(none) => {"Name":null,"n":"2"}"#,
        r#"ada => {"Name":"ada","n":null}"#,
    ];
    assert_eq!(read("Name,n\n,1\n\u{feff}Name,n\nNULL,2\nada,NULL\n"), expected);
    assert_eq!(read("Name,name\na,b\n"), [r#"b => {"Name":"a","name":"b"}"#]);
}

#[test]
fn csv_row_is_returned_without_waiting_for_more_input() {
    struct WouldBlock;
    impl Read for WouldBlock {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::WouldBlock.into())
        }
    }

    let input = Read::chain(&b"name,n\r\nada,1\r\nbob,2\r\ncy"[..], WouldBlock);
    let mut reader = CsvReader::open(Box::new(input), &keyed(), None).unwrap();
    assert_eq!(reader.read_chunk().unwrap().len(), 2);
    reader.read_chunk().unwrap_err();
}

#[test]
fn plain_input_looks_like_csv_only_with_a_header_row_or_quoted_fields() {
    let looks =
        |text: &str, is_named_csv| looks_like_csv(&text.lines().map(str::as_bytes).collect::<Vec<_>>(), is_named_csv);
    for text in [ORDERS, "name;count\nada;2\nbob;3", "\"Berg, Anna\",12", "id\tnote\n1\t\"two\nlines\""] {
        assert!(looks(text, false), "{text}");
    }
    assert!(looks("name,city\nada,Paris", true) && !looks("name,city\nada,Paris", false));

    for text in [
        "ada,2 apples\nbob,1 pear",
        "{\"a\":1,\"b\":2}\n{\"a\":3,\"b\":4}",
        "k1,{\"a\":1,\"b\":2}\nk2,{\"a\":3,\"b\":4}",
        "[\"a\",\"b\",\"c\"]",
        "Hello, world\nand goodbye",
        "one\ntwo",
        "",
    ] {
        assert!(!looks(text, true), "{text}");
    }
}

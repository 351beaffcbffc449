use std::fs;
use std::io::{Read, Write};

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::*;

fn with_file<T>(name: &str, bytes: &[u8], read: impl FnOnce(&Path) -> T) -> T {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(name);
    fs::write(&file, bytes).unwrap();
    read(&file)
}

fn all(name: &str, bytes: &[u8], how: &Reading) -> Vec<Result<String, SourceError>> {
    with_file(name, bytes, |file| {
        documents(file, file, how)
            .map(|document| document.map(text_of))
            .collect()
    })
}

/// Returns what a file gives by `rules`, with `|` between the items, `!` for an error and `(reason)` for a skip.
fn shown(rules: Rules, name: &str, bytes: &[u8], column: Option<&str>) -> String {
    let how = Reading {
        column: column.map(str::to_owned),
        ..Reading::default()
    };
    let show = |item| match item {
        Ok(Item::Document(document)) => text_of(document) + "|",
        Ok(Item::Conversation(chat)) => format!("{}|", json!(chat.messages)),
        Ok(Item::Part(part)) => part,
        Ok(Item::Skipped(reason)) => format!("({reason})|"),
        Err(_) => "!|".to_owned(),
    };
    let all: String = with_file(name, bytes, |file| items(rules, file, file, &how).map(show).collect());
    all.strip_suffix('|').unwrap_or_default().to_owned()
}

fn tar(members: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, bytes) in members {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        archive.append_data(&mut header, name, *bytes).unwrap();
    }
    archive.into_inner().unwrap()
}

fn fixture(name: &str) -> Vec<u8> {
    fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name)).unwrap()
}

fn text_of(document: Document) -> String {
    match document {
        Document::Text(text) => text,
        Document::Chat(messages) => Value::Array(messages).to_string(),
        Document::Tokens { ids, .. } => format!("{ids:?}"),
    }
}

#[track_caller]
fn reads(name: &str, bytes: &[u8], expected: &[&str]) {
    let found: Vec<String> = all(name, bytes, &Reading::default())
        .into_iter()
        .map(Result::unwrap)
        .collect();
    assert_eq!(found, expected, "{name}");
}

#[track_caller]
fn refuses(name: &str, bytes: &[u8], words: &[&str]) {
    let error = all(name, bytes, &Reading::default())
        .into_iter()
        .find_map(Result::err)
        .unwrap()
        .to_string();
    for word in words.iter().chain([&name]) {
        assert!(error.contains(word), "{name}: expected {word:?}: {error}");
    }
}

#[test]
fn text_is_read_as_people_and_their_programs_save_it() {
    reads("a.txt", "schön\n".as_bytes(), &["schön\n"]);
    reads("a.txt", b"\xef\xbb\xbfa\r\nb\r\n", &["a\nb\n"]);
    let wide =
        |order: fn(u16) -> [u8; 2]| -> Vec<u8> { "\u{feff}schön 𝄞".encode_utf16().flat_map(order).collect() };
    reads("a.txt", &wide(u16::to_le_bytes), &["schön 𝄞"]);
    reads("a.txt", &wide(u16::to_be_bytes), &["schön 𝄞"]);
    reads(
        "stories.txt",
        b"one\n<|endoftext|>\ntwo\n\nmore<|endoftext|>",
        &["one", "two\n\nmore", ""],
    );
    let how = Reading {
        separator: "".into(),
        ..Reading::default()
    };
    assert_eq!(all("a.txt", b"a<|endoftext|>b", &how).len(), 1);
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(bytes).unwrap();
    packed.finish().unwrap()
}

#[test]
fn packed_files_are_unpacked_whatever_their_name() {
    // Two gzip streams in one file, as `cat a.gz b.gz` gives them.
    let packed = gzip(b"text").repeat(2);
    reads("a.txt.gz", &packed, &["texttext"]);
    reads("a", &packed, &["texttext"]);
    reads("a.jsonl.gzip", &gzip(b"{\"text\":\"a\"}"), &["a"]);
    refuses("torn.txt.gz", &packed[..packed.len() - 9], &["cannot read"]);
    reads(
        "b.jsonl.zst",
        &zstd::encode_all(&b"{\"text\":\"a\"}\n"[..], 3).unwrap(),
        &["a"],
    );
}

#[test]
fn a_packed_file_is_judged_by_its_content_and_not_by_its_name() {
    let tokens = [5, 0, 6, 0];
    reads("a.bin", &tokens, &["[5, 6]"]);
    refuses(
        "a.bin.gz",
        &gzip(&tokens),
        &["compressed file of tokens", "decompress it"],
    );
    refuses("a.bin", &gzip(&tokens), &["compressed file of tokens", "decompress it"]);
    let zstd = zstd::encode_all(&tokens[..], 3).unwrap();
    refuses("a.bin.zst", &zstd, &["compressed file of tokens", "decompress it"]);
    refuses(
        "a.txt.gz",
        &gzip(&gzip(b"text")),
        &["compressed twice", "decompress it"],
    );
    for (name, content, words) in [
        ("a.parquet.gz", &b"PAR1....PAR1"[..], "save it as a file of its own"),
        ("a.npy.gz", b"\x93NUMPY\x01\0", "array of NumPy"),
        ("a.txt.gz", b"PK\x03\x04", "unpack it"),
    ] {
        refuses(name, &gzip(content), &[words]);
    }
    refuses("a.zip", b"PK\x03\x04", &["zip archive", "unpack it"]);
    refuses("a.bin", b"%PDF-1.7", &["pdftotext"]);
}

#[test]
fn a_field_of_each_object_or_row_is_a_document() {
    reads(
        "a.jsonl",
        b"{\"id\":1,\"text\":\"a\\nb\"}\n\n{\"text\":\"c\"}",
        &["a\nb", "c"],
    );
    reads(
        "a.jsonl",
        b"{\"content\":\"a\"}\r\n\"b\"\r\n{\"content\":null}",
        &["a", "b", ""],
    );
    reads("a.json", b"[{\"text\":\"a\"},\n {\"text\":\"b\"}]", &["a", "b"]);
    reads("a.json", b"{\n \"text\": \"a\"\n}\n{\"text\":\"b\"}", &["a", "b"]);
    reads(
        "a.csv",
        b"id,text\r\n1,\"a, \"\"b\"\"\nc\"\r\n2,d\r\n",
        &["a, \"b\"\nc", "d"],
    );
    reads("a.csv", b"\xef\xbb\xbfid;text\n1;a,b\n", &["a,b"]);
    reads("a.tsv", b"text\tid\na;b\t1\n", &["a;b"]);
    let how = Reading {
        column: Some("body".to_owned()),
        ..Reading::default()
    };
    assert_eq!(
        all("a.jsonl", b"{\"text\":\"a\",\"body\":\"b\"}", &how)[0]
            .as_ref()
            .unwrap(),
        "b"
    );
}

#[test]
fn what_gives_no_text_is_named_with_what_helps() {
    refuses("a.txt", b"\x7fELF\0\0", &["program"]);
    refuses("a.txt", b"ab\0c", &["zero byte at offset 2"]);
    refuses("a.txt", b"ab\xff", &["offset 2", "iconv"]);
    refuses(
        "a.txt",
        b"version https://git-lfs.github.com/spec/v1\n",
        &["git lfs pull"],
    );
    refuses("a.parquet", b"PAR1....PAR1", &["not a Parquet file"]);
    refuses(
        "a.jsonl",
        b"{\"text\":\"a\"}\n{\"id\":7,\"body\":\"x\"}\n",
        &["line 2", "no column text, content", "id, body", "--column"],
    );
    refuses("a.jsonl", b"{\"text\":7}", &["line 1", "a number"]);
    refuses("a.jsonl", b"{\"text\":", &["line 1", "not JSON"]);
    refuses(
        "a.json",
        b"[{\"text\":\"a\"}, {\"text\":7}]",
        &["a.json, document 2", "a number"],
    );
    refuses("a.json", b"{\"text\":\"a\"}\n}", &["line 2", "not JSON"]);
    refuses("a.csv", b"id,body\n1,a\n", &["line 1", "no column text", "id, body"]);
    refuses("a.csv", b"id,text\n1,a\n2,\xff\n", &["line 3"]);
}

#[test]
fn an_archive_within_an_archive_is_refused() {
    refuses("a.tar", &tar(&[("b.tar", b"")]), &["b.tar", "unpack"]);
}

#[test]
fn a_damaged_batch_does_not_end_an_arrow_file_in_silence() {
    let mut bytes = fixture("stream.arrow");
    let second_message = 8 + u32::from_le_bytes(bytes[4..8].try_into().unwrap()) as usize;
    bytes[second_message] = 0;
    refuses("a.arrow", &bytes, &["damaged"]);
    refuses("a.arrow", &fixture("file.arrow")[..9000], &["end is missing"]);
}

#[test]
fn conversations_are_told_from_texts() {
    let expected = [r#"[{"content":"Hi","role":"user"},{"content":"Hello","role":"assistant"}]"#];
    reads(
        "a.jsonl",
        br#"{"id": 1, "messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]}"#,
        &expected,
    );
    reads(
        "a.json",
        br#"{"conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Hello"}]}"#,
        &expected,
    );
    refuses(
        "a.jsonl",
        br#"{"messages": [{"who": "me"}]}"#,
        &["line 1", "message 1", "role"],
    );
    refuses("a.jsonl", br#"{"messages": "Hi"}"#, &["line 1", "list"]);
}

#[test]
fn a_list_of_messages_with_a_mistyped_first_role_is_no_list_of_texts() {
    let list = r#"[{"role": "sytem", "content": "S"}, {"role": "user", "content": "Q"}]"#;
    let expected = r#"[{"content":"S","role":"sytem"},{"content":"Q","role":"user"}]"#;
    reads("a.jsonl", format!("{list}\n{list}").as_bytes(), &[expected; 2]);
    let posts = r#"[{"role": "admin", "content": "a"}, {"role": "guest", "content": "b"}, {"content": "c"}]"#;
    reads("a.json", posts.as_bytes(), &["a", "b", "c"]);
    reads("a.json", br#"[{"role": "admin", "content": "a"}]"#, &["a"]);
}

#[test]
fn reading_goes_on_after_a_bad_line() {
    let read = all(
        "a.jsonl",
        b"{\"text\":\"a\"}\nnothing\n{\"text\":\"b\"}\n",
        &Reading::default(),
    );
    assert!(matches!(&read[..], [Ok(_), Err(_), Ok(last)] if last == "b"));
}

/// Returns the texts of a file in `tests/data`. Other programs wrote these files; see `tests/data/README.md`.
fn written_elsewhere(name: &str, column: Option<&str>) -> Vec<String> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name);
    let how = Reading {
        column: column.map(str::to_owned),
        ..Reading::default()
    };
    let read = documents(&file, &file, &how);
    read.map(|document| text_of(document.unwrap_or_else(|error| panic!("{name}: {error}"))))
        .collect()
}

#[test]
fn files_of_other_programs_give_their_texts() {
    let play = written_elsewhere("none.parquet", None);
    assert_eq!(play.len(), 300);
    assert_eq!(play[0], "# A Midsummer Night's Dream");
    for name in ["brotli", "gzip", "lz4", "snappy", "zstd"] {
        assert_eq!(written_elsewhere(&format!("{name}.parquet"), None), play, "{name}");
    }
    for name in ["file.arrow", "stream.arrow"] {
        assert_eq!(written_elsewhere(name, None), play, "{name}");
    }
    assert_eq!(written_elsewhere("webdataset.tar", None), play[..12]);
    let shard = written_elsewhere("shard.00000.mds.zstd", None);
    assert_eq!((shard.len(), shard[2].as_str()), (227, "hello hello "));
    for name in ["chat.parquet", "chat.arrow"] {
        assert_eq!(
            written_elsewhere(name, None)[1],
            r#"[{"content":"Name a color.","role":"user"},{"content":"Green.","role":"assistant"}]"#
        );
    }
    let tokens = written_elsewhere("megatron.bin", None);
    assert_eq!(
        (tokens.len(), tokens[0].as_str(), tokens[1].as_str()),
        (3, "[1, 2, 3]", "[4, 5]")
    );
}

#[test]
fn tables_are_read_as_people_and_spreadsheets_save_them() {
    for (name, table) in [
        ("a.tsv", "text\na, b\nc\n"),
        ("a.csv", "text\na, b\n\"c\""),
        ("a.csv", "Id,Text \r1,\"a, b\"\r2,c\r"),
        ("a.csv", "sep=;\nid;text\n1;a, b\n;\n  \n2;c;\n"),
        ("a.csv", "Text,,\n,,\nid,text,n\n1,\"a, b\",2\n2,c\n"),
        ("a.csv", "# Made by: me, you\n# Today\nid,text\n1,\"a, b\"\n2,c\n"),
        ("a.csv", "\"id\", \"text\"\n1, \"a, b\"\n2, c\n"),
        ("a.csv", "```csv\nid|text\n1|a, b\n\u{feff}id|text\n2|c\n```\n"),
        ("a.txt", "id\ttext\r\n1\ta, b\r\n2\tc\r\n"),
    ] {
        reads(name, table.as_bytes(), &["a, b", "c"]);
    }
    assert_eq!(
        shown(Rules::CURRENT, "a.csv", b"Title\n\ntext\na", None),
        "(above a header)|a"
    );
    reads("a.csv", b"", &[]);
    reads("a.csv", b"question,answer,text\na,b,\n", &[""]);
    reads(
        "a.tsv",
        b"text\nsound, text, image\na;text\n",
        &["sound, text, image", "a;text"],
    );
}

#[test]
fn a_table_that_would_lose_text_is_refused() {
    for (table, words) in [
        ("id\ttext\n1\t\"Wait\n2\tb\n", ["line 2", "never closed"]),
        ("id\ttext\n1\t\"Wait\n2\tsay \"b\"\n", ["line 2", "in line 3"]),
        ("id,text\n1,\"say \\\"b\\\" now\"\n", ["line 2", "backslash"]),
        ("id,text\n1,\"a\nb\"\n2,c, d\n", ["line 4", "this row has 3"]),
        ("id,text\n1,a\nb\n", ["line 3", "this row has 1"]),
        ("text\n\"1\",\"a\"\n", ["line 2", "this row has 2"]),
        ("kind,body\ntext,a\nimage,b\n", ["kind, body", "--column"]),
    ] {
        refuses("a.csv", table.as_bytes(), &words);
    }
    refuses(
        "a.csv",
        b",body,kind\n0,a,text\n1,b,image\n",
        &["body, kind", "--column"],
    );
    refuses("a.csv", b"text\nsch\xf6n\n", &["line 2", "iconv"]);
}

#[test]
fn json_is_read_as_people_and_programs_write_it() {
    for json in [
        r#"{"Text": "a", "score": NaN}|{"text": "b", "score": [-Infinity]}"#,
        "[|{\"text\": \"a\"},|{\"text\": \"b\"}|]",
        "{\"text\": \"a\"}\r\u{feff}{\"text\": null, \"content\": [\"b\"]}",
        r#"{"version": 1, "data": [|{"text": "a"},|{"text": "b"}]}"#,
    ] {
        reads("a.jsonl", json.replace('|', "\n").as_bytes(), &["a", "b"]);
    }
    reads("a.jsonl", br#"{"n": NaN, "text": "NaN,] \"NaN\\"}"#, &["NaN,] \"NaN\\"]);
    let nested = br#"{"doc": {"body": "a"}}"#;
    assert_eq!(shown(Rules::CURRENT, "a.jsonl", nested, Some("doc.body")), "a");
    refuses("a.jsonl", br#"{"text": {"en": "a"}}"#, &["--column text.en"]);
    refuses("a.jsonl", br#"{"text": "a \ud83d b"}"#, &["surrogate pair"]);
    refuses("a.json", br#"{"text": {"0": "a", "1": "b"}}"#, &["orient"]);
    refuses("a.jsonl", b"/a\n{\"text\": \"b\"}", &["line 1", "not JSON"]);
    reads("a.json", br#"[{"role": "user", "text": "a"}]"#, &["a"]);
    refuses("a.jsonl", b"{'text': 'a'}", &["json.dumps"]);
    refuses("a.jsonl", b"\n{\"text\": \"sch\xf6n\"}", &["line 2", "iconv"]);
    refuses("a.json", br#"[{"text": "a"},"#, &["cut short"]);
    let broken = b"{\"text\": \"a\"}\n{\"text\": \"b\n{\"n\": [1,\n{\"text\":\n{\"text\": \"c\"}";
    assert_eq!(shown(Rules::CURRENT, "a.jsonl", broken, None), "a|!|!|!|c");
}

#[test]
fn what_json_does_not_allow_is_refused_with_its_line() {
    for (json, words) in [
        ("{\"text\": \"a\"}|{\"text\": \"b\",}", ["line 2", "trailing comma"]),
        ("[|  {|    \"text\": \"a\",|  }|]", ["line 4", "trailing comma"]),
        ("{\"text\": \"a\"}|// note", ["line 2", "not JSON"]),
        ("```json|{\"text\": \"a\"}|```", ["line 1", "not JSON"]),
        ("|{\"n\": 1,|{\"text\": \"a\"}", ["line 2", "cut short"]),
    ] {
        for line_end in ["\n", "\r\n"] {
            refuses("a.jsonl", json.replace('|', line_end).as_bytes(), &words);
        }
    }
}

#[test]
fn no_part_of_a_broken_record_becomes_a_document_and_the_next_record_does() {
    for json in [
        r#"[{"text": "\ud83d", "in": {"text": "x"}}, {"text": "b"}]"#,
        r#"[|  {|    "n": ?,|    "in": [|      {"text": "x"}|    ]|  },|  {"text": "b"}|]"#,
        r#"{|"n": ?,|"text": "x"|}|{"text": "b"}"#,
        r#"{"text": "He said|"x" to me"}|{"text": "b"}"#,
    ] {
        let json = json.replace('|', "\n");
        assert_eq!(shown(Rules::CURRENT, "a.json", json.as_bytes(), None), "!|b", "{json}");
    }
    let after_open_string = b"{\"text\": \"a\r{\"text\": \"NaN\"}";
    assert_eq!(shown(Rules::CURRENT, "a.jsonl", after_open_string, None), "!|NaN");
}

#[test]
fn a_column_of_tokens_is_read_unless_it_has_a_mask() {
    let padded = br#"{"input_ids": [7, 8, 0], "attention_mask": [1, 1, 0], "labels": [7, 8, -100]}"#;
    reads("a.jsonl", padded, &["[7, 8]"]);
    refuses(
        "a.jsonl",
        br#"{"input_ids": [7, 8, 9], "labels": [-100, -100, 9]}"#,
        &["labels"],
    );
}

#[test]
fn the_content_shows_the_format() {
    for name in ["a.jsonl.00", "a.txt", "a.csv", "a"] {
        reads(name, b"{\"text\": \"a\"}\n{\"text\": \"b\"}\n", &["a", "b"]);
        reads(name, b"[\n {\"text\": \"a\"}\n]", &["a"]);
        refuses(name, b"{\"body\": \"a\"}\n{\"body\": \"b\"}\n", &["--column"]);
    }
    let long = "x".repeat(100_000);
    reads("a.gz", &gzip(json!({"text": long}).to_string().as_bytes()), &[&long]);
    for text in [
        "{\"a\": 1}",
        "{\"text\": \"a\"} is JSON",
        "BZh is a start",
        "[1] A note",
        "text, or\na, b\nc, d\n",
    ] {
        reads("a.txt", text.as_bytes(), &[text]);
    }
    reads("a", &tar(&[("a.txt", b"a")]), &["a"]);
    assert_eq!(all("a.ipc", &fixture("stream.arrow"), &Reading::default()).len(), 300);
    refuses("a.txt", b"\n<!DOCTYPE html><p>", &["web page"]);
    refuses("a.txt", b"BZh91AY&SY", &["bzip2"]);
    refuses("a.parquet", b"Entry not found", &["not a Parquet file"]);
}

#[test]
fn the_zeros_in_a_file_of_tokens_show_their_size() {
    for (width, last) in [(2, 50_000), (4, 128_000), (8, 128_000)] {
        let ids: Vec<u64> = (last - 40..last).collect();
        let bytes: Vec<u8> = ids
            .iter()
            .flat_map(|id| id.to_le_bytes().into_iter().take(width))
            .collect();
        reads("a.bin", &bytes, &[&format!("{ids:?}")]);
        refuses("a.bin", &bytes[..bytes.len() - 1], &["cut short"]);
    }
    refuses("a.bin", "Words. ".repeat(20).as_bytes(), &["is text"]);
}

#[test]
fn zstd_may_have_a_long_window_and_frames_to_skip() {
    let mut packed = zstd::Encoder::new(b"\x50\x2a\x4d\x18\x01\0\0\0x".to_vec(), 1).unwrap();
    packed.window_log(28).unwrap();
    packed.write_all(b"text").unwrap();
    reads("a.zst", &packed.finish().unwrap(), &["text"]);
}

#[test]
fn an_archive_counts_what_a_folder_would_leave_out() {
    let long = "Words. ".repeat(400_000);
    let archive = tar(&[
        ("set/._a.txt", b"\0\x05"),
        ("set/README.md", b"About"),
        ("set/a.jpg", long.as_bytes()),
        ("set/a.json", b"{\"width\": 1}"),
        ("set/test/a.txt", b"Exam"),
        ("set/train/a.txt", long.as_bytes()),
    ]);
    let skipped = "(hidden)|(describing the data)|(.jpg)|(.json)|(for tests)|";
    assert!(shown(Rules::CURRENT, "set.tar", &archive, None) == format!("{skipped}{long}"));
    for cut in [513, archive.len() - 2000] {
        refuses("a.tar", &archive[..cut], &["cannot read"]);
    }
}

#[test]
fn parquet_and_arrow_give_the_same_values_however_they_are_stored() {
    for name in ["lz4.feather", "zstd.feather", "polars.arrow", "kinds.parquet"] {
        let read = |column| shown(Rules::CURRENT, name, &fixture(name), column);
        for column in ["plain", "coded", "doc.body"] {
            assert_eq!(
                read(Some(column)),
                "A text that is longer than a view.||b",
                "{name}, {column}"
            );
        }
        // Each row has either a text or a conversation.
        let both = read(None);
        assert!(
            both.starts_with("A text that is longer than a view.|[{"),
            "{name}: {both}"
        );
        assert!(
            both.contains(r#""arguments":{"exact":true,"hour":7}"#),
            "{name}: {both}"
        );
        assert!(both.ends_with("}]|b"), "{name}: {both}");
        refuses_column(name, "latin", "iconv");
    }
}

#[track_caller]
fn refuses_column(name: &str, column: &str, word: &str) {
    let how = Reading {
        column: Some(column.to_owned()),
        ..Reading::default()
    };
    let error = all(name, &fixture(name), &how).remove(0).unwrap_err().to_string();
    assert!(error.contains(word), "{name}: {error}");
}

#[test]
fn a_fault_in_another_column_does_not_matter_beside_a_text() {
    let row = |text: &str| {
        let fields = [
            ("text", Ok(Json::Text(text.to_owned()))),
            ("input", Err("binary".to_owned())),
        ];
        crate::source::row::object(fields.into_iter().map(|(name, value)| (name.to_owned(), value)))
    };
    assert_eq!(json!(row("a").unwrap()), json!({"text": "a"}));
    assert_eq!(row(""), Err("binary".to_owned()));
}

#[test]
fn an_endless_record_is_refused() {
    for (name, start) in [("a.csv", "text\n"), ("a.csv", "text\n\""), ("a.jsonl", "{\"text\": \"")] {
        let endless = Cursor::new(start).chain(std::io::repeat(b'a'));
        let reader = Box::new(std::io::BufReader::with_capacity(1 << 20, endless));
        let mut items = of_stream(Path::new(name), reader, &Reading::default(), false).unwrap();
        let error = items.next().unwrap().unwrap_err().to_string();
        assert!(error.contains("more than 512 MiB") && items.next().is_none(), "{error}");
    }
}

#[test]
fn a_record_of_too_many_values_is_refused() {
    let json = format!("{{\"text\": \"a\", \"n\": [{}0]}}", "0,".repeat(10_000_000));
    refuses("a.jsonl", json.as_bytes(), &["line 1", "more than 512 MiB"]);
}

#[test]
fn the_first_rules_read_as_the_releases_did() {
    let lines = "{\"text\":\"a\"}\n{\"text\":\"b\",\"n\":NaN}\n{\"text\":null,\"content\":\"c\"}";
    let (archive, tokens) = (
        tar(&[("README.md", b"a"), ("b.jpg", b""), ("test.txt", b"c")]),
        [1, 0, 0, 0].repeat(8),
    );
    for (name, bytes, expected) in [
        ("a.tsv", &b"text\na, b\n\"c\nd"[..], "a|c\nd"),
        ("a.csv", b"id, text\n1, a\nb\n2,\xff", " a||!"),
        ("a.jsonl", lines.as_bytes(), "a|!|"),
        ("a.jsonl.00", lines.as_bytes(), lines),
        ("a.json", br#"[{"role": "user", "content": "a"}, 1]"#, "a|!"),
        ("a.txt", b"a\rb\r\n<|endoftext|> \nc", "a\rb| \nc"),
        ("a.tar", &archive, "a|c"),
        ("a.bin", &tokens, &format!("{:?}", [1, 0].repeat(8))),
    ] {
        assert_eq!(shown(Rules::First, name, bytes, None), expected, "{name}");
        assert_ne!(shown(Rules::CURRENT, name, bytes, None), expected, "{name}");
    }
    let calls = |name| shown(Rules::First, name, &fixture(name), Some("messages"));
    let (arrow, parquet) = (calls("lz4.feather"), calls("kinds.parquet"));
    assert!(arrow.contains(r#"{"exact":null,"hour":null,"port":""}"#), "{arrow}");
    assert!(parquet.contains(r#""arguments":{"exact":true}"#), "{parquet}");
}

/// Writes a table as a spreadsheet does.
fn spreadsheet(rows: &[Vec<String>], delimiter: u8, quotes_all: bool, is_windows: bool) -> Vec<u8> {
    let mut table = csv::WriterBuilder::new()
        .delimiter(delimiter)
        .quote_style([csv::QuoteStyle::Necessary, csv::QuoteStyle::Always][usize::from(quotes_all)])
        .terminator([csv::Terminator::Any(b'\n'), csv::Terminator::CRLF][usize::from(is_windows)])
        .from_writer(Vec::new());
    rows.iter().for_each(|row| table.write_record(row).unwrap());
    table.into_inner().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_tables_come_back_whole(
        cells in proptest::collection::vec("[a ,;|\t\"\\\\\r\n#{]{0,4}[xö𝄞][a ,;|\t\"\\\\\r\n#}]{0,4}", 4..40),
        (width, column) in (1..5_usize).prop_flat_map(|width| (Just(width), 0..width)),
        delimiter in select(&b",;\t"[..]),
        quotes_all: bool,
        is_windows: bool,
        is_wide: bool,
    ) {
        let header = (0..width).map(|at| if at == column { "text".to_owned() } else { format!("c{at}") });
        let rows: Vec<Vec<String>> = iter::once(header.collect()).chain(cells.chunks_exact(width).map(<[_]>::to_vec)).collect();
        let mut bytes = spreadsheet(&rows, delimiter, quotes_all, is_windows);
        if is_wide {
            let text = format!("\u{feff}{}", String::from_utf8(bytes).unwrap());
            bytes = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        }
        let texts: Vec<&str> = rows[1..].iter().map(|row| &*row[column]).collect();
        reads(if delimiter == b'\t' { "a.tsv" } else { "a.csv" }, &bytes, &texts);
        let objects: Vec<Value> = rows[1..].iter().map(|row| json!({"all": row, "text": row[column]})).collect();
        let lines: String = objects.iter().map(|object| format!("{object}\n")).collect();
        reads("a", lines.as_bytes(), &texts);
        reads("a.json", &serde_json::to_vec_pretty(&objects).unwrap(), &texts);
    }

    #[test]
    fn any_bytes_end_in_documents_or_errors(kind in 0..10_usize, start in 0..7_usize, rest in proptest::collection::vec(any::<u8>(), 0..200)) {
        let name = ["a.txt", "a.jsonl", "a.json", "a.csv", "a.tsv", "a.txt.gz", "a.tar", "a.mds", "a.bin", "a.arrow"][kind];
        let start: &[u8] = [&b""[..], b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xff\xfe", b"{\"text\":", b"PAR1", arrow::STREAM][start];
        prop_assert!(all(name, &[start, &rest].concat(), &Reading::default()).len() <= rest.len() + 2);
    }
}

//! Reads the documents of one file, one after the other.

use std::fs::File;
use std::io::{BufRead, BufReader, Cursor};
use std::iter;
use std::path::Path;

use flate2::bufread::MultiGzDecoder;

use super::file::{Document, Documents, Reader, Reading, SourceError, extension, failed, whole, whole_text};
use super::signatures::{GZIP, ZSTD, must_be_readable};
use super::{arrow, columns, records, shards, tokens};

/// Size of the read buffer in bytes. The first bytes in it show whether a file is compressed, and what it contains.
const BUFFER: usize = 64 << 10;

/// Returns the documents of the file at `path`. Messages call the file `name`, and the extension of `name` tells its
/// format. Some documents may be empty.
pub fn documents(name: &Path, path: &Path, how: &Reading) -> Documents {
    let opened = match extension(name).as_str() {
        _ if columns::is_parquet(path) => columns::parquet(name, path, how.column.as_deref()),
        "bin" => tokens::read(name, path),
        _ => File::open(path)
            .map_err(|error| SourceError::io(name, error))
            .and_then(|file| of_stream(name, Box::new(BufReader::with_capacity(BUFFER, file)), how)),
    };
    opened.unwrap_or_else(failed)
}

/// Returns the documents of a file that can be read from its beginning to its end.
fn of_stream(name: &Path, reader: Reader, how: &Reading) -> Result<Documents, SourceError> {
    let reader = unpacked(name, reader)?;
    match extension(name).as_str() {
        "tar" | "tgz" => Ok(shards::tar(name, reader, how, of_member)),
        "mds" => shards::mds(name, reader, how.column.as_deref()),
        "arrow" | "feather" => arrow::arrow(name, reader, how.column.as_deref()),
        kind => {
            let reader = in_utf8(name, reader)?;
            match kind {
                "jsonl" | "ndjson" => Ok(records::json_lines(name, reader, how.column.clone())),
                "json" => records::json(name, reader, how.column.as_deref()),
                "csv" | "tsv" => records::table(name, reader, how.column.as_deref()),
                _ => text(name, reader, &how.separator),
            }
        }
    }
}

/// Returns the documents of a file in a tar archive. Refuses another archive, since archives can be nested without end.
fn of_member(name: &Path, reader: Reader, how: &Reading) -> Result<Documents, SourceError> {
    match extension(name).as_str() {
        "tar" | "tgz" => Err(SourceError::NotText {
            path: name.to_owned(),
            kind: "an archive within an archive: unpack the outer one",
        }),
        _ => of_stream(name, reader, how),
    }
}

/// Decompresses a file, if it is compressed.
fn unpacked(path: &Path, mut reader: Reader) -> Result<Reader, SourceError> {
    let failed = |error| SourceError::io(path, error);
    let start = reader.fill_buf().map_err(failed)?;
    if start.starts_with(GZIP) {
        return Ok(Box::new(BufReader::with_capacity(BUFFER, MultiGzDecoder::new(reader))));
    }
    if start.starts_with(ZSTD) {
        let unpacked = zstd::Decoder::with_buffer(reader).map_err(failed)?;
        return Ok(Box::new(BufReader::with_capacity(BUFFER, unpacked)));
    }
    Ok(reader)
}

/// Converts a text to UTF-8 without a byte-order mark. Refuses files that are known not to be text, even if they were
/// compressed.
fn in_utf8(path: &Path, mut reader: Reader) -> Result<Reader, SourceError> {
    let start = reader.fill_buf().map_err(|error| SourceError::io(path, error))?;
    must_be_readable(path, start)?;
    let wide: Option<fn([u8; 2]) -> u16> = match start {
        [0xff, 0xfe, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] => Some(u16::from_be_bytes),
        _ => None,
    };
    if let Some(unit) = wide {
        let bytes = whole(path, reader)?;
        let units = bytes[2..].chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
        let text: String = char::decode_utf16(units)
            .map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER))
            .collect();
        return Ok(Box::new(Cursor::new(text.into_bytes())));
    }
    if start.starts_with(b"\xef\xbb\xbf") {
        reader.consume(3);
    }
    Ok(reader)
}

fn text(path: &Path, reader: Reader, separator: &str) -> Result<Documents, SourceError> {
    let text = whole_text(path, reader)?;
    if separator.is_empty() || !text.contains(separator) {
        return Ok(Box::new(iter::once(Ok(Document::Text(text)))));
    }
    // The separator often stands on a line of its own, so line breaks around each part are removed.
    let parts = text.split(separator).map(|part| part.trim_matches('\n').to_owned());
    let parts = parts.map(|part| Ok(Document::Text(part)));
    Ok(Box::new(parts.collect::<Vec<_>>().into_iter()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;

    use proptest::prelude::*;

    use serde_json::Value;

    use super::*;

    fn all(name: &str, bytes: &[u8], how: &Reading) -> Vec<Result<String, SourceError>> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(name);
        fs::write(&file, bytes).unwrap();
        documents(&file, &file, how)
            .map(|document| document.map(text_of))
            .collect()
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
            &["line 2", "no column text, content", "body, id"],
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
        let (mut outer, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
        header.set_size(0);
        outer.append_data(&mut header, "b.tar", &[][..]).unwrap();
        refuses("a.tar", &outer.into_inner().unwrap(), &["b.tar", "unpack"]);
    }

    #[test]
    fn a_damaged_batch_does_not_end_an_arrow_file_in_silence() {
        let mut bytes = include_bytes!("../../tests/data/stream.arrow").to_vec();
        let second_message = 8 + u32::from_le_bytes(bytes[4..8].try_into().unwrap()) as usize;
        bytes[second_message] = 0;
        refuses("a.arrow", &bytes, &["damaged"]);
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

    proptest! {
        #[test]
        fn any_bytes_end_in_documents_or_errors(kind in 0..10_usize, start in 0..7_usize, rest in proptest::collection::vec(any::<u8>(), 0..200)) {
            let name = ["a.txt", "a.jsonl", "a.json", "a.csv", "a.tsv", "a.txt.gz", "a.tar", "a.mds", "a.bin", "a.arrow"][kind];
            let start: &[u8] = [&b""[..], b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xff\xfe", b"{\"text\":", b"PAR1", arrow::STREAM][start];
            prop_assert!(all(name, &[start, &rest].concat(), &Reading::default()).len() <= rest.len() + 2);
        }
    }
}

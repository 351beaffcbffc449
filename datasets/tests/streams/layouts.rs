//! The layouts and faults of real corpora: compressed lines, large row groups, copies and damage.

use parquet::data_type::{ByteArray, ByteArrayType};
use parquet::file::properties::{WriterProperties, WriterVersion};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;

use super::*;

/// Returns documents of 500 bytes. Each begins with its number in brackets.
fn documents(numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("<{number:05}>{:.<493}", "")).collect()
}

fn lines(documents: &[String]) -> Vec<u8> {
    String::from_iter(documents.iter().map(|text| format!("{{\"text\": \"{text}\"}}\n"))).into()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packer = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packer.write_all(bytes).unwrap();
    packer.finish().unwrap()
}

/// Writes one row group, whose first pages need a dictionary.
fn parquet(documents: &[String], version: WriterVersion) -> Vec<u8> {
    let schema = parse_message_type("message rows { required binary text (UTF8); }").unwrap();
    let properties = WriterProperties::builder()
        .set_writer_version(version)
        .set_encoding(parquet::basic::Encoding::PLAIN)
        .set_write_page_header_statistics(true);
    let mut file = SerializedFileWriter::new(Vec::new(), schema.into(), properties.build().into()).unwrap();
    let mut group = file.next_row_group().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    let values = Vec::from_iter(documents.iter().map(|text| ByteArray::from(text.as_str())));
    column
        .typed::<ByteArrayType>()
        .write_batch(&values, None, None)
        .unwrap();
    column.close().unwrap();
    group.close().unwrap();
    file.into_inner().unwrap()
}

struct Streamed {
    folder: tempfile::TempDir,
    index: Index,
    data: Dataset,
    report: Report,
}

impl Streamed {
    fn new(name: &str, bytes: &[u8], held_out_permille: u32, held_out: &BTreeSet<u64>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(name), bytes).unwrap();
        let options = PrepareOptions {
            held_out_permille,
            skips_bad: true,
            ..PrepareOptions::default()
        };
        let out = folder.path().join("out");
        let (manifest, report) = read_with(&serve(folder.path(), &[name]), &out, &options, Some(held_out)).unwrap();
        Self {
            index: Index::open(&out, &manifest).unwrap(),
            data: Dataset::open(&out, &manifest.root()).unwrap(),
            folder,
            report,
        }
    }

    /// Rebuilds all blocks from the server, two at a time, and returns the numbers of their documents.
    fn trained(&self) -> BTreeSet<usize> {
        let manifest = self.data.manifest();
        let origin = origin();
        for first in (0..manifest.blocks_of(Part::Train) as u32).step_by(2) {
            let open = |file: &Listed, range, likely_end| origin.open(file, range, likely_end);
            let blocks = self
                .index
                .rebuild(manifest, &(first..first + 2), &Vocabulary::bytes(), open);
            for (block, bytes) in (first..).zip(blocks.unwrap()) {
                self.data.insert(block, bytes).unwrap();
            }
        }
        let inputs = |at| self.data.train(at).unwrap().into_iter().take(manifest.seq_len);
        numbers((0..manifest.train_sequences).flat_map(inputs))
    }
}

fn numbers(tokens: impl IntoIterator<Item = u32>) -> BTreeSet<usize> {
    let text = String::from_iter(tokens.into_iter().filter_map(char::from_u32));
    text.split('<')
        .skip(1)
        .filter_map(|rest| rest.split_once('>')?.0.parse().ok())
        .collect()
}

fn covers(index: &Index, byte: u64) -> bool {
    index.covers([0, byte], &origin(), &Vocabulary::bytes()).unwrap()
}

#[test]
fn compressed_lines_and_pages_give_all_their_text_and_voters_notice_an_omission() {
    let all = documents(0..8000);
    for (name, bytes) in [
        ("a.jsonl", lines(&all)),
        ("a.json.gz", [gzip(&lines(&all[..9])), gzip(&lines(&all[9..]))].concat()),
        ("a.jsonl.zst", zstd::encode_all(&lines(&all)[..], 1).unwrap()),
        ("1.parquet", parquet(&all, WriterVersion::PARQUET_1_0)),
        ("2.parquet", parquet(&all, WriterVersion::PARQUET_2_0)),
    ] {
        let text = Streamed::new(name, &bytes, 0, &BTreeSet::new());
        assert_eq!(text.trained().len(), all.len(), "{name}");
        let mut forged = serde_json::to_value(&text.index).unwrap();
        let spans = forged["stream"]["spans"].as_array_mut().unwrap();
        assert!(spans.len() >= 3, "{name}");
        let omitted = spans.remove(1)[1].as_u64().unwrap();
        let forged: Index = serde_json::from_value(forged).unwrap();
        for byte in [0, omitted] {
            assert!(covers(&text.index, byte) && !covers(&forged, byte), "{name} {byte}");
        }
    }
}

#[test]
fn no_portion_trains_on_a_copy_of_a_held_out_document() {
    let crawls = [0..3000, 0..4000, 0..5000].map(documents).concat();
    let first = Streamed::new("a.jsonl", &lines(&crawls), 20, &BTreeSet::new());
    let held_out = BTreeSet::from_iter(
        first
            .data
            .held_out_sample(u64::MAX)
            .unwrap()
            .into_iter()
            .flat_map(numbers),
    );
    assert!(held_out.len() > 150 && held_out.last() > Some(&4000));
    let second = Streamed::new("b.jsonl", &lines(&documents(0..5000)), 0, first.index.held_out());
    for trained in [first.trained(), second.trained()] {
        assert!(trained.is_disjoint(&held_out));
        assert_eq!(trained.len() + first.index.held_out().len(), 5000);
    }
}

#[test]
fn damaged_rows_and_a_cut_end_are_left_out_and_counted() {
    let bytes = gzip(
        &[
            lines(&documents(0..9)),
            b"{\"text\": \"cut\n{\"id\": 1}\n".to_vec(),
            lines(&documents(9..5000)),
        ]
        .concat(),
    );
    let text = Streamed::new("a.jsonl.gz", &bytes[..bytes.len() - 100], 0, &BTreeSet::new());
    assert_eq!(text.report.skipped.to_string(), "3 damaged rows or parts");
    assert!(text.trained().is_superset(&(0..4000).collect()));
    assert!(covers(&text.index, 0));
    fs::remove_file(text.folder.path().join("a.jsonl.gz")).unwrap();
    assert!(text.index.covers([0, 0], &origin(), &Vocabulary::bytes()).is_err());
}

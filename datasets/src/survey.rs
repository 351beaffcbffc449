//! Tells what a text gives before it is prepared. The reader of [`prepare`](mod@crate::prepare) reads a small text whole,
//! and a [`sample`] of a large one.

mod sample;

use std::convert::Infallible;
use std::path::Path;
use std::sync::mpsc;
use std::thread;

use self::sample::Sample;
use crate::layout::Layout;
use crate::manifest::{MAX_SEQ_LEN, Packing, token_bytes};
use crate::prepare::{Batch, PrepareError, PrepareOptions, read_documents};
use crate::progress::Progress;
use crate::rules::Rules;
use crate::shuffle::private_tempdir;
use crate::source::{self, Place, SourceFile, Tally};
use crate::tokenize::{Preprocessor, Slices, tokens};

/// Amount of text that is read for an estimate, in bytes.
const ESTIMATED: u64 = 2 << 20;

/// Estimates the size of the data set that these files will give, in bytes. Downloads nothing.
pub fn estimate(files: &[SourceFile], options: &PrepareOptions) -> u64 {
    let is_here = |file: &SourceFile| matches!(file.place, Place::Here(_)) && file.bytes.is_some();
    let (here, others): (Vec<_>, Vec<_>) = files.iter().cloned().partition(is_here);
    // A vocabulary with a chat template may be used for conversations, whose tokens take 4 bytes each.
    let may_be_chat = matches!(options.tokenizer.chat_template(), Ok(Some(_)));
    let guessed =
        |files| guess(files, options).saturating_mul(token_bytes(options.tokenizer.size(), may_be_chat) as u64);
    let Ok(Some(survey)) = Survey::of(&here, options, ESTIMATED) else {
        return guessed(files);
    };
    let width = token_bytes(options.tokenizer.size(), survey.conversations().next().is_some());
    let read = survey.tokens(options.seq_len.clamp(1, MAX_SEQ_LEN));
    read.saturating_mul(width as u64).saturating_add(guessed(&others))
}

/// Guesses the tokens of files from their sizes. In English, a token stands for about four bytes.
fn guess(files: &[SourceFile], options: &PrepareOptions) -> u64 {
    let unpacked = |file: &SourceFile| match file.name.extension().and_then(|extension| extension.to_str()) {
        Some("gz" | "gzip" | "zst" | "zstd" | "tgz") => 4,
        Some("parquet") => 2,
        _ => 1,
    };
    let sizes = files
        .iter()
        .map(|file| file.bytes.unwrap_or(0).saturating_mul(unpacked(file)));
    sizes.fold(0, u64::saturating_add) / if options.tokenizer.size() <= 256 { 1 } else { 4 }
}

/// The documents of a text, or of a sample of it.
///
/// This type is internal: only Murmur's own crates may use it, and any release may change it.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    files: Vec<Measured>,
    packing: Packing,
    /// The tokens of a text whose format allows no sample.
    guessed: u64,
    /// Whether all of the text was read.
    pub is_whole: bool,
    /// The documents that were read and left out.
    pub skipped: Tally,
    /// The tokens of the first conversation, or else of the first document.
    pub example: Vec<u32>,
    /// The fields of the first records that have no effect on their documents.
    pub unused_fields: Vec<String>,
}

/// The documents that were read of one file.
#[derive(Clone, Debug)]
struct Measured {
    /// The number of times that the whole text has as many.
    weight: f64,
    plain_tokens: u64,
    conversations: Vec<u32>,
}

impl Survey {
    /// Reads about `most` bytes, also from servers. Conversations count if they fit into the sequences of `options`. Returns
    /// `None` if the size of a file is unknown, as that of a pipe is.
    pub fn of(files: &[SourceFile], options: &PrepareOptions, most: u64) -> Result<Option<Self>, PrepareError> {
        options.check()?;
        let folder = private_tempdir()?;
        let Some(sample) = Sample::take(files, most, folder.path())? else {
            return Ok(None);
        };
        let mut survey = Self::read(&sample, options, folder.path())?;
        survey.packing = options.packing;
        if let Some((name, path)) = sample.files.first().and_then(on_this_machine) {
            survey.unused_fields = source::unused_fields(name, path, &options.reading);
        }
        if survey.example.is_empty() && !survey.is_whole {
            // Either no document can be used, or the format does not survive the cut.
            files
                .iter()
                .take(1)
                .try_for_each(|file| must_begin_well(file, options))?;
            sample
                .files
                .iter()
                .take(1)
                .try_for_each(|copy| must_have_column(copy, options))?;
            survey.guessed = guess(files, options);
        }
        Ok(Some(survey))
    }

    fn read(sample: &Sample, options: &PrepareOptions, folder: &Path) -> Result<Self, PrepareError> {
        let measured = |weight: &f64| Measured {
            weight: *weight,
            plain_tokens: 0,
            conversations: Vec::new(),
        };
        let mut survey = Self {
            files: sample.weights.iter().map(measured).collect(),
            is_whole: sample.is_whole,
            ..Self::default()
        };
        // The last document of a cut file is damaged.
        let options = &PrepareOptions {
            skips_bad: options.skips_bad || !sample.is_whole,
            ..options.clone()
        };
        let (sender, batches) = mpsc::sync_channel(1);
        let read = thread::scope(|scope| {
            let reading = scope.spawn(|| read_documents(&sample.files, folder, options, Progress::default(), sender));
            let added = batches.into_iter().try_for_each(|batch| survey.add(batch, options));
            added.and(reading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        survey.skipped = read?.report.skipped;
        survey.skipped.0.retain(|kind, _| sample.is_whole || kind != "unusable");
        Ok(survey)
    }

    fn add(&mut self, batch: Batch, options: &PrepareOptions) -> Result<(), PrepareError> {
        let mut has_chat = self.conversations().next().is_some();
        for (document, tokens) in tokens(batch.documents, &options.tokenizer)? {
            let file = &mut self.files[document.file];
            match document.is_chat() {
                true => file.conversations.push(tokens.len() as u32),
                false => file.plain_tokens += tokens.len() as u64,
            }
            if self.example.is_empty() || (document.is_chat() && !has_chat) {
                (self.example, has_chat) = (tokens, document.is_chat());
            }
        }
        Ok(())
    }

    /// Returns the tokens of each conversation that was read.
    pub fn conversations(&self) -> impl Iterator<Item = usize> + '_ {
        let all = self.files.iter().flat_map(|file| &file.conversations);
        all.map(|tokens| *tokens as usize)
    }

    pub fn has_plain_text(&self) -> bool {
        self.files.iter().any(|file| file.plain_tokens > 0)
    }

    /// Estimates the tokens of the whole text in sequences of this length, with padding.
    pub fn tokens(&self, seq_len: usize) -> u64 {
        let any = vec![0; seq_len];
        let of_file = |file: &Measured| {
            let mut layout = Layout::new(0, seq_len, 0, [0; 2]).with_packing(self.packing);
            let mut count = file.plain_tokens;
            let mut sink = |_, tokens: &[u32]| {
                count += tokens.len() as u64;
                Ok::<_, Infallible>(())
            };
            for tokens in file.conversations.iter().filter_map(|len| any.get(..*len as usize)) {
                let Ok(()) = layout.push(tokens, 0, true, &mut sink);
            }
            let Ok(()) = layout.end_file(&mut sink);
            count as f64 * file.weight
        };
        self.guessed
            .saturating_add(self.files.iter().map(of_file).sum::<f64>() as u64)
    }
}

/// Returns the name and the path of a file.
fn on_this_machine(file: &SourceFile) -> Option<(&Path, &Path)> {
    match &file.place {
        Place::Here(path) => Some((&file.name, path)),
        Place::There(_) => None,
    }
}

/// Checks the first document of a file on this machine.
fn must_begin_well(file: &SourceFile, options: &PrepareOptions) -> Result<(), PrepareError> {
    let Some((_, path)) = on_this_machine(file) else {
        return Ok(());
    };
    let items = source::items(Rules::CURRENT, path, path, &options.reading);
    if let Some(first) = Slices::new(items, &options.tokenizer).next() {
        let ready = Preprocessor::new(&options.tokenizer, options.seq_len).preprocess(first?, 0);
        ready.map_err(|fault| source::record(path, "document 1".to_owned(), fault))?;
    }
    Ok(())
}

/// Checks that a sampled file has a column with text. Any other fault may come from the cut.
fn must_have_column(copy: &SourceFile, options: &PrepareOptions) -> Result<(), PrepareError> {
    let Some((name, path)) = on_this_machine(copy) else {
        return Ok(());
    };
    match source::items(Rules::CURRENT, name, path, &options.reading).next() {
        Some(Err(fault)) if fault.to_string().contains(source::COLUMN_ADVICE) => Err(fault.into()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_sample_counts_what_the_reader_takes_from_all_files() {
        let dir = tempfile::tempdir().unwrap();
        let rows = |count: usize, notes: usize| {
            let row = |n: usize| {
                format!(
                    "{{\"text\": \"{n:09}{notes:04}é\", \"notes\": \"{}\"}}\n",
                    "x".repeat(notes)
                )
            };
            String::from_iter((0..count).map(row))
        };
        fs::write(dir.path().join("a.jsonl"), rows(2000, 400)).unwrap();
        fs::write(dir.path().join("b.jsonl"), rows(20_000, 1)).unwrap();
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
        packed.write_all(rows(10_000, 40).as_bytes()).unwrap();
        fs::write(dir.path().join("c.jsonl.gz"), packed.finish().unwrap()).unwrap();
        let files = ["a.jsonl", "b.jsonl", "c.jsonl.gz"].map(|name| dir.path().join(name));
        let files = source::list(&files).unwrap().files;
        let read = |most| Survey::of(&files, &PrepareOptions::default(), most).unwrap().unwrap();
        let (whole, sample) = (read(1 << 30), read(1 << 20));
        assert_eq!((whole.is_whole, whole.tokens(256)), (true, 32_000 * 16));
        let ratio = sample.tokens(256) as f64 / whole.tokens(256) as f64;
        assert!(!sample.is_whole && (0.8..1.2).contains(&ratio), "{ratio}");
        assert_eq!(sample.unused_fields, ["notes"]);
        assert!(sample.skipped.is_empty(), "{}", sample.skipped);
    }

    #[test]
    fn a_large_remote_table_without_text_names_its_columns() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let file = SourceFile {
            name: "ids.jsonl".into(),
            bytes: Some(1 << 30),
            place: Place::There(format!("http://{}/ids.jsonl", listener.local_addr().unwrap())),
        };
        thread::spawn(move || {
            let (mut client, _) = listener.accept().unwrap();
            assert!(client.read(&mut [0; 1024]).unwrap() > 0);
            write!(client, "HTTP/1.1 200 -\r\n\r\n{}", "{\"blob_id\": \"a\"}\n".repeat(100)).unwrap();
        });
        let fault = Survey::of(&[file], &PrepareOptions::default(), 4000).unwrap_err();
        assert!(fault.to_string().contains("blob_id"), "{fault}");
    }

    #[test]
    fn a_large_file_without_a_usable_document_gives_its_fault() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.jsonl");
        fs::write(&path, "{\"body\": \"Some words.\"}\n".repeat(1000)).unwrap();
        let files = source::list(&[path]).unwrap().files;
        let fault = Survey::of(&files, &PrepareOptions::default(), 4000).unwrap_err();
        assert!(fault.to_string().contains("--column"), "{fault}");
    }
}

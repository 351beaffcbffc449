//! Prepares a large text in pieces, so that several processes (tasks) on any machines can share the work. They need only
//! the same arguments and a shared folder with file locks. The files alone decide the pieces, so the root does not depend
//! on the number of tasks.
//!
//! 1. Each piece becomes a data set of its own.
//! 2. Each file of the whole data set is written from the sequences of all pieces; see [`Pieces`].
//! 3. One task writes the manifest.
//!
//! A task locks one job of a step after the other, and waits for those of others, so it takes over from a task that is
//! killed. Copies of a document are found only within a piece. Until the last step, the disk holds the tokens twice.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{
    Lock, PrepareError, PrepareOptions, SHOWN, Written, found_in, no_text, prepare_found, unfinished_path,
    write_if_text,
};
use crate::dataset::{Dataset, list_path, manifest_path};
use crate::manifest::{MAX_BLOCKS, Manifest, Part, VERSION, file_name, token_bytes};
use crate::progress::Report;
use crate::provenance::{MAX_PROVENANCE_BYTES, Piece, Pieces, Provenance, provenance_path};
use crate::rules::Rules;
use crate::shuffle::FileError;
use crate::source::{Found, Place, SourceFile};
use crate::vocabulary::vocabulary_path;

/// The usual size of the source files of one piece. A core tokenizes that in minutes, and 4 TiB have 256 pieces.
pub const PIECE_BYTES: u64 = 16 << 30;

/// Time between two looks at the jobs of other tasks.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The file in the folder of a work on which each of its tasks holds a shared lock.
const IN_USE: &str = "tasks.lock";

/// Returns the folder in which the tasks that prepare `out` keep their work. A few small files stay in it, from which a late
/// task learns that the work is done.
pub fn pieces_path(out: &Path) -> PathBuf {
    let name = out.file_name().unwrap_or_default().to_string_lossy();
    out.with_file_name(format!(".{name}.pieces"))
}

/// Does the same as [`prepare`](super::prepare), in pieces of about `piece_bytes` of source files. Any number of processes
/// may make the same call at the same time. A text of one piece gets the root that `prepare` gives it, from one process.
pub fn prepare_in_pieces(
    sources: &[PathBuf],
    out: &Path,
    options: &PrepareOptions,
    piece_bytes: u64,
) -> Result<(Manifest, Report), PrepareError> {
    let found = found_in(sources, out, options)?;
    let count = count_pieces(&found.files, piece_bytes);
    if count == 1 {
        let made = prepare_found(sources, found, out, options)?;
        if let Ok(turn) = lock_file(&pieces_path(out).join("lock")) {
            // Without locks, the work is only named.
            let _ = turn.lock();
            remove_abandoned(out, None);
        }
        return Ok(made);
    }
    let path = pieces_path(out).join("lock");
    let turn = fs::create_dir_all(pieces_path(out)).and_then(|()| lock_file(&path));
    let has_locks = !matches!(at(&path, turn)?.try_lock(), Err(TryLockError::Error(_)));
    if !has_locks {
        tracing::warn!(
            "{} cannot be locked, so only one process may prepare this text",
            path.display()
        );
    }
    let work = Work {
        dir: pieces_path(out).join(key(&found.files, options, count)),
        sources,
        found,
        count,
        out,
        options,
        has_locks,
    };
    let _in_use = match work.in_turn(|| work.begin())? {
        Begun::Done(done) => return Ok(*done),
        Begun::Open(in_use) => in_use,
    };
    // The task that finishes removes the pieces, which a slow task may still try to read.
    work.run()
        .or_else(|error| work.in_turn(|| Ok(work.result()))?.ok_or(error))
}

/// Returns the number of pieces. Piece `i` of `n` has every `n`-th file from file `i` on. There are fewer if one would get
/// less than a quarter of `piece_bytes`, and only one if a size is unknown.
fn count_pieces(files: &[SourceFile], piece_bytes: u64) -> usize {
    let Some(sizes) = files.iter().map(|file| file.bytes).collect::<Option<Vec<u64>>>() else {
        return 1;
    };
    let bytes_of =
        |piece, count| (sizes.iter().skip(piece).step_by(count)).fold(0, |sum, size| size.saturating_add(sum));
    let most = bytes_of(0, 1).div_ceil(piece_bytes.max(1)).min(sizes.len() as u64) as usize;
    let is_even = |count: &usize| (0..*count).all(|piece| bytes_of(piece, *count) >= piece_bytes / 4);
    (2..=most).rev().find(is_even).unwrap_or(1)
}

/// Names the work by all that its result depends on, and by nothing that differs between machines.
fn key(files: &[SourceFile], options: &PrepareOptions, count: usize) -> String {
    let mut hasher = blake3::Hasher::new();
    let program = (env!("CARGO_PKG_VERSION"), VERSION, Rules::CURRENT);
    hasher.update(format!("{program:?} {options:?} {count}").as_bytes());
    for file in files {
        let changed = match &file.place {
            Place::Here(path) => fs::metadata(path).and_then(|found| found.modified()).ok(),
            Place::There(_) => None,
        };
        hasher.update(format!("{:?} {:?} {changed:?}", file.name, file.bytes).as_bytes());
    }
    hasher.finalize().to_hex()[..16].to_owned()
}

/// Removes all work on `out` but `own`, unless a task uses it. The caller has the turn.
fn remove_abandoned(out: &Path, own: Option<&Path>) {
    let entries = fs::read_dir(pieces_path(out)).into_iter().flatten().flatten();
    let dirs: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    for dir in dirs.iter().filter(|dir| dir.is_dir() && Some(dir.as_path()) != own) {
        let is_free = lock_file(&dir.join(IN_USE)).and_then(|lock| Ok(lock.try_lock()?));
        say_removed(dir, is_free.and_then(|()| discard(dir)));
    }
}

fn say_removed(dir: &Path, removed: io::Result<()>) {
    let what = format!(
        "{} holds work for other files, options or another program",
        dir.display()
    );
    match removed {
        Ok(()) => tracing::warn!("{what}, and is removed"),
        Err(error) => tracing::warn!("{what}, and stays ({error}); remove it once no process uses it"),
    }
}

/// Removes the folder of a work. It is renamed first, so that a kill leaves no part of it under its name.
fn discard(dir: &Path) -> io::Result<()> {
    let old = dir.with_extension("old");
    if dir != old {
        // Renaming reports a folder that stays.
        let _ = fs::remove_dir_all(&old);
        fs::rename(dir, &old)?;
    }
    fs::remove_dir_all(old)
}

enum Begun {
    Done(Box<(Manifest, Report)>),
    /// Has the lock on [`IN_USE`].
    Open(File),
}

/// The work on one data set. In `dir`, the job `NAME` has the lock `NAME.lock`, and its result in `NAME.done`.
struct Work<'a> {
    dir: PathBuf,
    sources: &'a [PathBuf],
    found: Found,
    count: usize,
    out: &'a Path,
    options: &'a PrepareOptions,
    /// Some network file systems have no locks. One process works there all the same.
    has_locks: bool,
}

impl Work<'_> {
    /// The folder that becomes `out`.
    fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn piece(&self, piece: usize) -> PathBuf {
        self.dir.join("pieces").join(piece.to_string())
    }

    fn done(&self, job: &str) -> PathBuf {
        self.dir.join(format!("{job}.done"))
    }

    /// Runs `step` while no other task begins or finishes.
    fn in_turn<T>(&self, step: impl FnOnce() -> Result<T, PrepareError>) -> Result<T, PrepareError> {
        let _lock = self.hold(&pieces_path(self.out).join("lock"), File::lock)?;
        step()
    }

    fn hold(&self, path: &Path, lock: fn(&File) -> io::Result<()>) -> Result<File, PrepareError> {
        let file = at(path, lock_file(path))?;
        if self.has_locks {
            at(path, lock(&file))?;
        }
        Ok(file)
    }

    /// Returns the result if `out` has it, and removes the pieces then.
    fn result(&self) -> Option<(Manifest, Report)> {
        let (manifest, report): (Manifest, Report) = serde_json::from_slice(&fs::read(self.done("all")).ok()?).ok()?;
        Dataset::open(self.out, &manifest.root()).ok()?;
        // Pieces that stay only take room.
        let _ = fs::remove_dir_all(self.dir.join("pieces"));
        Some((manifest, report))
    }

    /// Returns the result if the work is done. Otherwise makes room for it.
    fn begin(&self) -> Result<Begun, PrepareError> {
        if let Some(done) = self.result() {
            return Ok(Begun::Done(Box::new(done)));
        }
        if self.out.exists() && !fs::read_dir(self.out).is_ok_and(|mut entries| entries.next().is_none()) {
            let path = self.out.to_owned();
            return Err(PrepareError::OutputInUse { path });
        }
        remove_abandoned(self.out, Some(&self.dir));
        let whole = unfinished_path(self.out);
        if whole.exists() {
            let lock = Lock::take(&whole, self.out).map_err(io::Error::other);
            say_removed(&whole, lock.and_then(|_lock| fs::remove_dir_all(&whole)));
        }
        // The data set was finished, and somebody has removed it.
        if self.done("all").exists() && !self.data().exists() {
            at(&self.dir, discard(&self.dir))?;
        }
        at(&self.dir, fs::create_dir_all(self.data()))?;
        self.hold(&self.dir.join(IN_USE), File::lock_shared).map(Begun::Open)
    }

    fn run(&self) -> Result<(Manifest, Report), PrepareError> {
        let names: Vec<String> = (0..self.count).map(|piece| format!("piece-{piece}")).collect();
        let results = self.share(&names, |piece| self.prepare_piece(piece))?;
        let (mut pieces, mut dirs, mut report) = (Vec::new(), Vec::new(), Report::default());
        report.skipped = self.found.skipped.clone();
        for (piece, result) in results.iter().enumerate() {
            let dir = self.piece(piece);
            let (manifest, own): (Option<Manifest>, Report) = read(&dir, serde_json::from_slice(result))?;
            if let Some(manifest) = manifest {
                let list = read(&dir, Provenance::open(&dir, &manifest))?;
                pieces.push(Piece { manifest, list });
                dirs.push(dir);
            }
            (report.used, report.skipped) = (report.used.and(own.used), report.skipped.and(own.skipped));
            report.refused.extend(own.refused);
        }
        report.refused.truncate(SHOWN);
        if pieces.is_empty() {
            return Err(no_text(self.sources, &report, None));
        }
        let pieces = Pieces(pieces);
        let sources = pieces.to_bytes();
        let mut manifest = self.describe(&pieces, &sources)?;
        let files_of =
            |part| (0..manifest.blocks_of(part).div_ceil(manifest.file_blocks)).map(move |file| (part, file));
        let files: Vec<(Part, u64)> = files_of(Part::Train).chain(files_of(Part::HeldOut)).collect();
        let names: Vec<String> = files.iter().map(|(part, file)| file_name(*part, *file)).collect();
        let hashes = self.share(&names, |job| self.write_file(&manifest, &pieces, &dirs, files[job]))?;
        let hashes = hashes.concat();
        manifest.blocks = *blake3::hash(&hashes).as_bytes();
        self.in_turn(|| match self.result() {
            Some(done) => Ok(done),
            None => self.finish((manifest, report), &sources, &hashes),
        })
    }

    /// Does those of the jobs with these `names` that no other task does, and returns the results of all.
    fn share(
        &self,
        names: &[String],
        job: impl Fn(usize) -> Result<Vec<u8>, PrepareError>,
    ) -> Result<Vec<Vec<u8>>, PrepareError> {
        let mut open: Vec<usize> = (0..names.len()).collect();
        while !open.is_empty() {
            let mut busy = Vec::new();
            for number in open {
                let done = self.done(&names[number]);
                let path = done.with_extension("lock");
                let lock = at(&path, lock_file(&path))?;
                match if self.has_locks { lock.try_lock() } else { Ok(()) } {
                    Ok(()) if done.exists() => {}
                    Ok(()) => at(&done, murmur_files::write(&done, &job(number)?))?,
                    Err(TryLockError::WouldBlock) => busy.push(number),
                    Err(TryLockError::Error(error)) => return Err(FileError::new(&path, error).into()),
                }
            }
            if !busy.is_empty() {
                std::thread::sleep(LOOK_EVERY);
            }
            open = busy;
        }
        let results = names.iter().map(|name| self.done(name));
        results.map(|done| at(&done, fs::read(&done))).collect()
    }

    /// Returns the manifest and the report as JSON. A piece without text has no manifest.
    fn prepare_piece(&self, piece: usize) -> Result<Vec<u8>, PrepareError> {
        tracing::info!("preparing piece {} of {}", piece + 1, self.count);
        let (dir, files) = (self.piece(piece), self.found.files.iter());
        let found = Found {
            files: files.skip(piece).step_by(self.count).cloned().collect(),
            ..Found::default()
        };
        at(&dir, fs::create_dir_all(&dir))?;
        let result = match write_if_text(found, &dir, self.options) {
            Ok((Written::Data(manifest), report)) => (Some(manifest), report),
            Ok((Written::NoText { advice }, report)) => {
                advice.inspect(|advice| tracing::warn!("{advice}"));
                (None, report)
            }
            Err(error @ PrepareError::TooShort { .. }) if self.options.skips_bad => {
                let mut report = Report::default();
                report.skipped.add("pieces with too little text");
                report.refused.push(format!("piece {}: {error}", piece + 1));
                (None, report)
            }
            Err(error) => return Err(error),
        };
        read(&dir, serde_json::to_vec(&result))
    }

    /// Returns the manifest of the whole data set, without the hash of its blocks.
    fn describe(&self, pieces: &Pieces, sources: &[u8]) -> Result<Manifest, PrepareError> {
        let each = || pieces.all().iter().map(|piece| &piece.manifest);
        let masked = each().any(|piece| piece.masked);
        let mut manifest = Manifest {
            masked,
            packing: self.options.packing_if(masked),
            token_bytes: token_bytes(self.options.tokenizer.size(), masked),
            documents: each().map(|piece| piece.documents).sum(),
            text_bytes: each().map(|piece| piece.text_bytes).sum(),
            train_sequences: each().map(|piece| piece.train_sequences).sum(),
            held_out_sequences: each().map(|piece| piece.held_out_sequences).sum(),
            sources: *blake3::hash(sources).as_bytes(),
            ..pieces.all()[0].manifest.clone()
        };
        manifest.block_sequences = (self.options.block_bytes / manifest.sequence_bytes()).max(1);
        if sources.len() > MAX_PROVENANCE_BYTES {
            tracing::warn!(
                "sources.json has {} bytes, and peers fetch at most {MAX_PROVENANCE_BYTES}. Give them a copy of the data set, or prepare fewer files with fewer copied documents",
                sources.len()
            );
        }
        match manifest.block_count() {
            found if found > MAX_BLOCKS => Err(PrepareError::TooLong {
                found,
                limit: MAX_BLOCKS,
            }),
            _ => Ok(manifest),
        }
    }

    /// Writes one file of the whole data set, which it collects in memory. Returns the hashes of its blocks.
    fn write_file(
        &self,
        whole: &Manifest,
        pieces: &Pieces,
        dirs: &[PathBuf],
        (part, file): (Part, u64),
    ) -> Result<Vec<u8>, PrepareError> {
        let (per_file, len) = (
            whole.file_blocks * whole.block_sequences,
            whole.sequence_bytes() as usize,
        );
        let places = file * per_file..whole.sequences(part).min((file + 1) * per_file);
        let mut bytes = vec![0; (places.end - places.start) as usize * len];
        for (number, (piece, dir)) in pieces.all().iter().zip(dirs).enumerate() {
            let data = read(dir, Dataset::open(dir, &piece.manifest.root()))?;
            let place = |sequence| pieces.place(number, part, sequence);
            let first_from = |start| first(piece.manifest.sequences(part), |sequence| place(sequence) >= start);
            for sequence in first_from(places.start)..first_from(places.end) {
                let tokens = read(dir, data.sequence(part, sequence))?;
                let room = &mut bytes[(place(sequence) - places.start) as usize * len..][..len];
                for (room, token) in room.chunks_exact_mut(whole.token_bytes).zip(tokens) {
                    room.copy_from_slice(&token.to_le_bytes()[..whole.token_bytes]);
                }
            }
        }
        let path = self.data().join(file_name(part, file));
        at(&path, murmur_files::write(&path, &bytes))?;
        let blocks = bytes.chunks(whole.block_sequences as usize * len);
        Ok(blocks.flat_map(|block| *blake3::hash(block).as_bytes()).collect())
    }

    fn finish(
        &self,
        result: (Manifest, Report),
        sources: &[u8],
        hashes: &[u8],
    ) -> Result<(Manifest, Report), PrepareError> {
        let data = self.data();
        let write = |path: PathBuf, bytes: &[u8]| at(&path, murmur_files::write(&path, bytes));
        if let Some(bytes) = self.options.tokenizer.to_bytes() {
            write(vocabulary_path(&data), &bytes)?;
        }
        write(provenance_path(&data), sources)?;
        write(list_path(&data), hashes)?;
        write(manifest_path(&data), &result.0.to_bytes())?;
        write(self.done("all"), &read(&data, serde_json::to_vec(&result))?)?;
        murmur_files::remove_unfinished(&data);
        at(self.out, fs::rename(&data, self.out))?;
        Ok(self.result().unwrap_or(result))
    }
}

/// Returns the first number below `end` for which `holds` is true, or `end`. It must be true for all later numbers.
fn first(end: u64, holds: impl Fn(u64) -> bool) -> u64 {
    let mut left = 0..end;
    while !left.is_empty() {
        let middle = left.start.midpoint(left.end);
        left = if holds(middle) {
            left.start..middle
        } else {
            middle + 1..left.end
        };
    }
    left.start
}

fn lock_file(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
}

fn at<T>(path: &Path, result: io::Result<T>) -> Result<T, PrepareError> {
    Ok(result.map_err(|error| FileError::new(path, error))?)
}

/// Names the folder of damaged work in an error.
fn read<T>(dir: &Path, result: Result<T, impl std::fmt::Display>) -> Result<T, PrepareError> {
    let damaged = |error| {
        io::Error::other(format!(
            "{error}; remove the folder that ends in .pieces, and start again"
        ))
    };
    at(dir, result.map_err(damaged))
}

//! A *skeleton* is the file of a captured model without the frozen weights that its published files have. A member fetches
//! those files from the Hub, and only the skeleton from other peers.
//!
//! It consists of one line of JSON with its pieces, and then its own bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use tch::{Kind, Tensor};

/// The bytes that are converted at once.
const CHUNK: usize = 4 << 20;
/// The types of weights, by their names in safetensors files.
const KINDS: [(&str, Kind); 3] = [("F32", Kind::Float), ("F16", Kind::Half), ("BF16", Kind::BFloat16)];

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Piece {
    /// So many of the skeleton's own bytes.
    Own(u64),
    /// A published tensor, and the type that it has in the graph.
    Published(Stored, String),
}

/// A tensor in one of the published files.
#[derive(Clone, Serialize, Deserialize)]
struct Stored {
    #[serde(default)]
    file: usize,
    dtype: String,
    data_offsets: [u64; 2],
}

fn kind(dtype: &str) -> Option<Kind> {
    KINDS.iter().find(|(name, _)| *name == dtype).map(|(_, kind)| *kind)
}

impl Stored {
    /// Lists the weights in a safetensors file, with offsets from the start of the file.
    fn all_in(file: usize, path: &Path) -> Result<Vec<Self>> {
        let mut reader = io::BufReader::new(File::open(path)?);
        let mut len = [0; 8];
        reader.read_exact(&mut len)?;
        let len = u64::from_le_bytes(len);
        let header: BTreeMap<String, serde_json::Value> = serde_json::from_reader(reader.take(len))?;
        let tensors = header.into_values().flat_map(serde_json::from_value::<Self>);
        let placed = |one: Self| Self {
            file,
            data_offsets: one.data_offsets.map(|at| at.saturating_add(len).saturating_add(8)),
            ..one
        };
        Ok(tensors.map(placed).collect())
    }

    /// Returns the bytes that the tensor has in another type.
    fn len_as(&self, dtype: &str) -> Option<u64> {
        let elements =
            self.data_offsets[1].checked_sub(self.data_offsets[0])? / kind(&self.dtype)?.elt_size_in_bytes() as u64;
        elements.checked_mul(kind(dtype)?.elt_size_in_bytes() as u64)
    }

    fn write_as(&self, dtype: &str, paths: &[PathBuf], out: &mut impl Write) -> Result<()> {
        let (from, to) = kind(&self.dtype)
            .zip(kind(dtype))
            .context("a weight has an unknown type")?;
        let file = File::open(paths.get(self.file).context("a weight lies in no listed file")?)?;
        let [start, end] = self.data_offsets;
        for at in (start..end).step_by(CHUNK) {
            let mut bytes = vec![0; (end - at).min(CHUNK as u64) as usize];
            file.read_exact_at(&mut bytes, at)?;
            let count = bytes.len() / from.elt_size_in_bytes();
            let converted = Tensor::f_from_data_size(&bytes, &[count as i64], from)?.f_to_kind(to)?;
            bytes.resize(count * to.elt_size_in_bytes(), 0);
            converted.f_copy_data_u8(&mut bytes, count)?;
            out.write_all(&bytes)?;
        }
        Ok(())
    }
}

/// Returns the skeleton of a file that consists of `parts`, each with its type. Capturing renames weights, so they are
/// found by their content.
pub fn make(parts: &[(&str, &[u8])], paths: &[PathBuf]) -> Result<Vec<u8>> {
    let sizes = BTreeSet::from_iter(parts.iter().map(|(dtype, bytes)| (*dtype, bytes.len() as u64)));
    let mut published = BTreeMap::new();
    for (file, path) in paths.iter().enumerate() {
        for stored in Stored::all_in(file, path)? {
            for (dtype, _) in sizes.iter().filter(|(dtype, len)| stored.len_as(dtype) == Some(*len)) {
                let mut hasher = blake3::Hasher::new();
                stored.write_as(dtype, paths, &mut hasher)?;
                published.insert((*dtype, *hasher.finalize().as_bytes()), stored.clone());
            }
        }
    }
    let mut pieces = Vec::new();
    let mut own = vec![&b"\n"[..]];
    for &(dtype, bytes) in parts {
        if let Some(stored) = published.get(&(dtype, *blake3::hash(bytes).as_bytes())) {
            pieces.push(Piece::Published(stored.clone(), dtype.to_owned()));
        } else {
            pieces.push(Piece::Own(bytes.len() as u64));
            own.push(bytes);
        }
    }
    let mut skeleton = serde_json::to_vec(&pieces)?;
    own.iter().for_each(|bytes| skeleton.extend_from_slice(bytes));
    Ok(skeleton)
}

/// Returns the file of at most `max_len` bytes that a stranger's skeleton stands for. The caller must check its hash.
pub fn fill(mut skeleton: &[u8], paths: &[PathBuf], max_len: u64) -> Result<Vec<u8>> {
    let mut line = String::new();
    skeleton.read_line(&mut line)?;
    let mut whole = Vec::new();
    for piece in serde_json::from_str::<Vec<Piece>>(&line)? {
        let room = max_len - whole.len() as u64;
        match piece {
            Piece::Own(len) => _ = Read::take(&mut skeleton, len.min(room)).read_to_end(&mut whole)?,
            Piece::Published(stored, dtype) => {
                ensure!(
                    stored.len_as(&dtype).is_some_and(|len| len <= room),
                    "a weight does not fit the model"
                );
                stored.write_as(&dtype, paths, &mut whole)?;
            }
        }
    }
    Ok(whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_weights_are_left_out_and_come_back_in_the_type_of_the_graph() {
        let folder = tempfile::tempdir().unwrap();
        let paths = [folder.path().join("model.safetensors")];
        let header = br#"{"__metadata__": {}, "ones": {"dtype": "F16", "shape": [900], "data_offsets": [0, 1800]}}"#;
        let file = [&(header.len() as u64).to_le_bytes()[..], header, &[0, 0x3c].repeat(900)].concat();
        std::fs::write(&paths[0], file).unwrap();
        let wide = 1_f32.to_le_bytes().repeat(900);
        let narrow = wide[2..4].repeat(900);
        let parts = [
            ("U8", &b"graph\n"[..]),
            ("F32", &wide),
            ("F32", &[7; 4]),
            ("BF16", &narrow),
        ];
        let whole = parts.map(|(_, bytes)| bytes).concat();

        let skeleton = make(&parts, &paths).unwrap();
        assert!(skeleton.len() < 300);
        assert_eq!(fill(&skeleton, &paths, whole.len() as u64).unwrap(), whole);
        assert!(fill(&skeleton, &paths, 1000).is_err());
        assert!(fill(&skeleton, &[], whole.len() as u64).is_err());
    }
}

//! The published model from which a run's model descends: its name on the Hub, its licence, and the
//! [files](crate::model::base_files) that exports pass on.
//!
//! The table `[model.origin.base]` of a run describes it. Peers keep the files in their folder `base`, and fetch them from
//! each other by their hashes. No round depends on any of this.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use coordinatorless::config::RunConfig;
use coordinatorless::types::Hash;
use datasets::source::card_value;
use datasets::source::hub::Pinned;
use observer::peer_dir::{PeerDir, write_whole};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use trainer::checkpoint::gguf::Gguf;
use trainer::checkpoint::{adapters, is_companion};

use crate::model::base_files::{CARD, is_legal, is_passed_on};
use crate::model::hub;
use crate::model::start_model::StartFile;
use crate::run_file::RunPlan;
use crate::trainer_config::{FROZEN_KEY, ORIGIN_KEY, PUBLISHED_KEY};

/// The folder of the files in a peer's directory.
pub const FOLDER: &str = "base";
/// The key of `adapter_config.json` that names the model of the adapters.
pub const ADAPTED: &str = "base_model_name_or_path";
const KEY: &str = "base";
/// The keys of a card's metadata that name a licence.
const LICENSE_KEYS: [&str; 3] = ["license", "license_name", "license_link"];
const MAX_FILES: usize = 16;
const MAX_FILE_BYTES: u64 = 16 << 20;

/// A place that may describe the base model of a model on this machine.
pub enum Place {
    Run(PeerDir),
    Path(PathBuf),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BaseModel {
    /// `hf://ORG/NAME@COMMIT`, and perhaps a folder in that repository.
    hub: Option<String>,
    /// Whether the run starts from the safetensors at that address. A successor starts from another run's model.
    is_start: bool,
    /// The values of [`LICENSE_KEYS`] in the model's card.
    pub license: BTreeMap<String, String>,
    pub files: Vec<StartFile>,
    /// The place of the files on this machine.
    #[serde(skip)]
    pub folder: PathBuf,
}

impl BaseModel {
    /// Reads the base model of a run, whose settings a stranger may have written.
    pub fn of_run(dir: &PeerDir, config: &RunConfig) -> Self {
        let table = config.model.get(ORIGIN_KEY).and_then(|origin| origin.get(KEY));
        let stored = table.and_then(|table| table.clone().try_into().ok());
        let base = Self {
            folder: dir.path().join(FOLDER),
            ..stored.unwrap_or_else(|| Self::of_released_run(dir, config))
        };
        base.checked()
    }

    /// Does the same as [`Self::of_run`] for the settings in a peer's directory.
    pub fn of_peer(dir: &PeerDir) -> Self {
        let config = dir.run_config().ok();
        config.map_or_else(Self::default, |config| Self::of_run(dir, &config))
    }

    /// Runs without the table know at most the name.
    fn of_released_run(dir: &PeerDir, config: &RunConfig) -> Self {
        let listed = [PUBLISHED_KEY, FROZEN_KEY]
            .iter()
            .find_map(|key| config.model.get(*key));
        let first_file = listed.and_then(|table| table.get("files")?.get(0)?.get("name")?.as_str());
        let noted = || {
            let note = read_keys(&dir.path().join(hub::ORIGIN))?;
            let [name, commit] = [ADAPTED, "revision"].map(|key| note.get(key).and_then(Value::as_str));
            Some(format!("hf://{}@{}", name?, commit?))
        };
        let address = listed.and_then(|table| table.get("hub")?.as_str());
        Self {
            hub: address.map(str::to_owned).or_else(noted),
            is_start: first_file.is_none_or(|name| name.ends_with(".safetensors")),
            ..Self::default()
        }
    }

    /// Describes the model in a folder or a GGUF file. A model that a peer has kept has the base model of its run.
    pub fn of_path(path: &Path) -> Self {
        if let Some(keeper) = keeper_of(path) {
            return Self::of_peer(&keeper).inherited();
        }
        let folder = if path.is_dir() { Some(path) } else { path.parent() };
        let pinned = folder.and_then(|folder| Pinned::of_folder(folder, &hub::cache()));
        let card = fs::read_to_string(path.join(CARD)).unwrap_or_default();
        let gguf = path.is_file().then(|| Gguf::open(path).ok()).flatten();
        let value = |key: &str| match &gguf {
            Some(gguf) => gguf
                .text(&format!("general.{}", key.replace('_', ".")))
                .map(str::to_owned),
            None => card_value(&card, key),
        };
        let license = LICENSE_KEYS
            .into_iter()
            .filter_map(|key| Some((key.to_owned(), value(key)?)));
        let base = Self {
            hub: pinned.map(|pinned| pinned.to_string()),
            is_start: path.is_dir(),
            license: license.collect(),
            files: files_in(path),
            folder: path.to_owned(),
        };
        base.checked()
    }

    fn inherited(self) -> Self {
        Self {
            is_start: false,
            ..self
        }
    }

    /// Drops all that could lead out of a folder, fill the disk, or act as markup in a card.
    fn checked(mut self) -> Self {
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || " -_.:/+%#?=&".contains(letter);
        let is_value = |text: &str| (1..=256).contains(&text.len()) && text.chars().all(is_plain);
        self.license
            .retain(|key, text| LICENSE_KEYS.contains(&key.as_str()) && is_value(text) && !text.starts_with('/'));
        self.files
            .retain(|file| is_passed_on(&file.name) && file.bytes <= MAX_FILE_BYTES);
        self.files.truncate(MAX_FILES);
        self
    }

    /// Gives the directory of a new run the files of its base model, and describes that model in the settings.
    ///
    /// # Errors
    /// The disk fails.
    pub fn install(plan: &RunPlan, predecessor: Option<&PeerDir>, dir: &PeerDir, config: &mut RunConfig) -> Result<()> {
        let mut base = match (predecessor, plan.original.as_ref().or(plan.from.as_ref())) {
            (Some(predecessor), _) => Self::of_peer(predecessor).inherited(),
            (None, Some(path)) => Self::of_path(path).for_run(plan),
            (None, None) => return Ok(()),
        };
        let missing = base.copy_files(&dir.path().join(FOLDER))?;
        base.files.retain(|file| !missing.contains(&file.name));
        if base.is_empty() {
            return Ok(());
        }
        let origin = config.model.entry(ORIGIN_KEY);
        if let Some(origin) = origin.or_insert(toml::Table::new().into()).as_table_mut() {
            origin.insert(KEY.to_owned(), toml::Value::try_from(base)?);
        }
        Ok(())
    }

    /// Drops the files of another tokenizer than the run's, and those that a captured model's graph has.
    fn for_run(mut self, plan: &RunPlan) -> Self {
        let theirs = fs::read_to_string(self.folder.join("tokenizer.json")).ok();
        let has_same_tokenizer = theirs.as_ref() == plan.tokenizer.files().get("tokenizer.json");
        self.files.retain(|file| has_same_tokenizer || is_legal(&file.name));
        self.files
            .retain(|file| plan.original.is_none() || !is_companion(&file.name));
        self
    }

    pub fn is_empty(&self) -> bool {
        self.hub.is_none() && self.license.is_empty() && self.files.is_empty()
    }

    pub fn hub(&self) -> Option<Pinned> {
        Pinned::parse(self.hub.as_ref()?)
    }

    /// Returns the name and the commit under which `peft` finds the model that the run starts from.
    pub fn start_on_hub(&self) -> Option<(String, String)> {
        let pinned = self.hub().filter(|_| self.is_start)?;
        Some((pinned.name().to_owned(), pinned.whole_commit()?.to_owned()))
    }

    /// Returns the bytes of one of the files, unless it is missing or damaged.
    pub fn read(&self, file: &StartFile) -> Option<Vec<u8>> {
        let bytes = fs::read(self.folder.join(&file.name)).ok();
        bytes.filter(|bytes| Hash::of(bytes) == file.hash)
    }

    /// Returns the paths of the files that are on this machine.
    pub fn paths(&self) -> Vec<PathBuf> {
        let paths = self.files.iter().map(|file| self.folder.join(&file.name));
        paths.filter(|path| path.is_file()).collect()
    }

    /// Copies the files into a folder, and returns the names of those that are missing or damaged.
    ///
    /// # Errors
    /// The disk fails.
    pub fn copy_files(&self, folder: &Path) -> Result<Vec<String>> {
        let mut missing = Vec::new();
        for file in &self.files {
            let Some(bytes) = self.read(file) else {
                missing.push(file.name.clone());
                continue;
            };
            fs::create_dir_all(folder)?;
            write_whole(&folder.join(&file.name), &bytes)?;
        }
        Ok(missing)
    }
}

/// Lists the files that exports pass on, with the licences first.
fn files_in(folder: &Path) -> Vec<StartFile> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names = Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()));
    names.retain(|name| is_passed_on(name) && folder.join(name).is_file());
    names.sort_by_key(|name| (!is_legal(name), name.clone()));
    let describe = |(at, name): (usize, String)| {
        let path = folder.join(&name);
        let fits = at < MAX_FILES && path.metadata().is_ok_and(|found| found.len() <= MAX_FILE_BYTES);
        let Some(bytes) = fits.then(|| fs::read(&path).ok()).flatten() else {
            tracing::warn!(
                "{} will be missing in exports, because it cannot be read, or is beyond {MAX_FILES} files of {} MiB each",
                path.display(),
                MAX_FILE_BYTES >> 20
            );
            return None;
        };
        Some(StartFile {
            name,
            bytes: bytes.len() as u64,
            hash: Hash::of(&bytes),
        })
    };
    names.into_iter().enumerate().filter_map(describe).collect()
}

/// Returns the peer that has this model in its folder `kept`.
pub fn keeper_of(model: &Path) -> Option<PeerDir> {
    let model = model.canonicalize().ok()?;
    let kept = model.parent().filter(|parent| parent.ends_with("kept"))?;
    Some(PeerDir::new(kept.parent()?)).filter(|keeper| keeper.run_file().exists())
}

fn read_keys(path: &Path) -> Option<Map<String, Value>> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Adds the start model of a peer's run to the `adapter_config.json` in `folder`, so that `peft` loads it by itself. A model
/// that is not on the Hub gets no name, because its path would be published with the adapters.
pub fn name_in_adapters(dir: &PeerDir, folder: &Path) -> Result<()> {
    let path = folder.join(adapters::CONFIG);
    let Some((mut config, (name, commit))) = read_keys(&path).zip(BaseModel::of_peer(dir).start_on_hub()) else {
        return Ok(());
    };
    config.insert(ADAPTED.to_owned(), json!(name));
    config.insert("revision".to_owned(), json!(commit));
    write_whole(&path, format!("{:#}\n", Value::Object(config)).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_settings(model: &str) -> BaseModel {
        let mut config = RunPlan::parse("", &[], Path::new(".")).unwrap().draft().unwrap();
        config.model.extend(model.parse::<toml::Table>().unwrap());
        BaseModel::of_run(&PeerDir::new("absent"), &config)
    }

    #[test]
    fn a_strangers_table_names_no_other_file_and_no_other_key() {
        let file = |name: &str, bytes: u64| format!("{{name = {name:?}, bytes = {bytes}, hash = '{}'}}", Hash::of(b""));
        let files = [
            file("../LICENSE", 1),
            file("Modelfile", 1),
            file("NOTICE", 1 << 40),
            file("LICENSE", 1),
        ];
        let base = of_settings(&format!(
            "[origin.base]\nhub = \"hf://a/b\\nwidget: x\"\nfiles = [{}]\nlicense = {{license = \"mit\\nwidget: x\", license_name = 'own', tags = 'x'}}",
            files.join(", ")
        ));
        assert!(base.files.iter().map(|file| &file.name).eq(["LICENSE"]));
        assert!(base.license.keys().eq(["license_name"]) && base.hub().is_none());
        assert_eq!(base.copy_files(Path::new("absent")).unwrap(), ["LICENSE"]);
    }

    #[test]
    fn a_released_run_names_the_model_of_its_adapters_unless_peft_cannot_open_it() {
        let commit = "8".repeat(40);
        let start = |file: &str| {
            of_settings(&format!(
                "published = {{hub = 'hf://a/b@{commit}', files = [{{name = '{file}'}}]}}"
            ))
        };
        assert_eq!(
            start("a.safetensors").start_on_hub(),
            Some(("a/b".to_owned(), commit.clone()))
        );
        assert_eq!(start("a.safetensors").inherited().start_on_hub(), None);
        assert_eq!(start("a.gguf").start_on_hub(), None);
    }
}

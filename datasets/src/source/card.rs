//! Reads the card of a data set: the YAML at the top of its `README.md`, whose `configs` name the files of each split.

use encoding_rs::UTF_8;
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::{Yaml, YamlLoader};

/// The largest depth of lists and maps in `configs`. A valid card needs 6.
const MAX_DEPTH: usize = 16;

/// One of the variants in which a data set is published, such as a language or a sample.
pub(super) struct Configuration {
    pub name: String,
    pub is_default: bool,
    /// The folder of its files: empty, or a path that ends with `/`.
    pub folder: String,
    /// Empty if the names of the files tell the splits.
    pub splits: Vec<Split>,
}

pub(super) struct Split {
    pub name: String,
    /// Patterns for the paths of its files, from the folder of the card.
    pub patterns: Vec<String>,
}

/// Returns the configurations that a README names, or `None` if it has no card.
pub(super) fn configurations(readme: &[u8]) -> Result<Option<Vec<Configuration>>, String> {
    let Some(yaml) = entry(readme, "configs") else {
        return Ok(None);
    };
    let card = parse(&yaml).map_err(|fault| {
        format!("the list `configs` in its README.md cannot be read ({fault}): name the files or a folder in it")
    })?;
    let each = card.iter().flat_map(|card| one_or_more(&card["configs"]));
    Ok(Some(each.map(configuration).collect()))
}

/// Returns the value of a key in the card of a data set or a model, or the first of several.
pub fn card_value(readme: &str, key: &str) -> Option<String> {
    let card = parse(&entry(readme.as_bytes(), key)?).ok()?;
    text(one_or_more(&card.first()?[key]).first()?)
}

/// Returns the lines of one key, or `None` if the README has no card. Only they are parsed, so a fault in
/// another key does no harm.
fn entry(readme: &[u8], key: &str) -> Option<String> {
    let (readme, ..) = UTF_8.decode(readme);
    let mut lines = readme.trim_start().lines();
    if lines.next().map(str::trim_end) != Some("---") {
        return None;
    }
    let (card, start) = (lines.take_while(|line| line.trim_end() != "---"), format!("{key}:"));
    let mut lines = card.skip_while(|line| !line.starts_with(&start));
    let first = lines.next();
    let rest = lines.take_while(|line| !line.starts_with(char::is_alphabetic));
    Some(first.into_iter().chain(rest).collect::<Vec<_>>().join("\n"))
}

fn parse(yaml: &str) -> Result<Vec<Yaml>, String> {
    // The library copies what an alias names and recurses into lists. Both could exhaust the memory.
    let (mut parser, mut depth) = (Parser::new_from_str(yaml), 0_usize);
    loop {
        match parser.next_token().map_err(|error| error.to_string())?.0 {
            Event::StreamEnd => return YamlLoader::load_from_str(yaml).map_err(|error| error.to_string()),
            Event::Alias(_) => return Err("it has an alias".to_owned()),
            Event::SequenceStart(..) | Event::MappingStart(..) if depth == MAX_DEPTH => {
                return Err("it is nested too deeply".to_owned());
            }
            Event::SequenceStart(..) | Event::MappingStart(..) => depth += 1,
            Event::SequenceEnd | Event::MappingEnd => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
}

fn configuration(entry: &Yaml) -> Configuration {
    let folder = match text(&entry["data_dir"]).unwrap_or_default().trim_end_matches('/') {
        "" | "." => String::new(),
        folder => format!("{}/", folder.trim_start_matches("./")),
    };
    let patterns = |paths: &Yaml| -> Vec<String> {
        let paths = one_or_more(paths).iter().filter_map(text);
        paths
            .map(|path| format!("{folder}{}", path.trim_start_matches("./")))
            .collect()
    };
    let split = |name: Option<String>, paths: &Yaml| Split {
        name: name.unwrap_or_else(|| "train".to_owned()),
        patterns: patterns(paths),
    };
    let files = &entry["data_files"];
    let mut splits: Vec<Split> = match (files, one_or_more(files)) {
        (Yaml::Hash(named), _) => named.iter().map(|(name, paths)| split(text(name), paths)).collect(),
        (_, all @ [Yaml::Hash(_), ..]) => all.iter().map(|one| split(text(&one["split"]), &one["path"])).collect(),
        _ => vec![split(None, files)],
    };
    splits.retain(|split| !split.patterns.is_empty());
    let name = text(&entry["config_name"]).unwrap_or_else(|| "default".to_owned());
    Configuration {
        is_default: entry["default"].as_bool() == Some(true) || name == "default",
        name,
        folder,
        splits,
    }
}

fn one_or_more(value: &Yaml) -> &[Yaml] {
    match value {
        Yaml::Array(all) => all,
        Yaml::BadValue | Yaml::Null => &[],
        one => std::slice::from_ref(one),
    }
}

/// Returns a name or a path, which YAML takes for a number if it looks like one.
fn text(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.replace(char::is_control, "\u{fffd}")),
        Yaml::Integer(number) => Some(number.to_string()),
        _ => None,
    }
}

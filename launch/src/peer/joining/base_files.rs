//! Brings the licence and the tokenizer files of a run's base model to a new member.

use std::fs;

use anyhow::Result;
use coordinatorless::net::Net;
use coordinatorless::types::PeerId;
use observer::output::Progress;
use observer::peer_dir::write_whole;

use super::download::download;
use crate::model::base_model::BaseModel;

/// Downloads the files that are missing. The peers of the ticket may lack them too, and the member then joins without them.
///
/// # Errors
/// The disk fails.
pub async fn fetch(net: &Net, base: &BaseModel, peers: &[PeerId], progress: &Progress) -> Result<()> {
    for file in base.files.iter().filter(|file| base.read(file).is_none()) {
        let Ok(bytes) = download(net, file.hash, file.bytes, peers, drop).await else {
            progress.line(&format!(
                "No peer of the ticket provides the base model's {}. This peer trains without it, and its exports will name the files that they lack.",
                file.name
            ));
            break;
        };
        fs::create_dir_all(&base.folder)?;
        write_whole(&base.folder.join(&file.name), &bytes)?;
    }
    Ok(())
}

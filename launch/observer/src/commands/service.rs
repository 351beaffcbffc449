//! `murmur service`: a systemd unit that keeps a peer running. It is a unit of the user, so nobody needs to be root.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use coordinatorless::types::Hash;

use crate::output::{BANNED, RUINED, complain, quoted, usage};
use crate::peer_dir::{DirArg, is_in_use, write_with_mode};

/// The variables that a unit takes from the shell, since systemd has none of them. They choose the time zone, the cards,
/// the way to the internet, and the places of PyTorch and of caches. Tokens and keys stay out of the unit.
const VARIABLES: &str = "TZ CUDA_VISIBLE_DEVICES CUDA_DEVICE_ORDER PYTORCH_ALLOC_CONF PYTORCH_CUDA_ALLOC_CONF \
    HTTPS_PROXY https_proxy HTTP_PROXY http_proxy ALL_PROXY all_proxy NO_PROXY no_proxy SSL_CERT_FILE SSL_CERT_DIR \
    XDG_DATA_HOME XDG_CACHE_HOME LD_LIBRARY_PATH PYTHONPATH PYTHONHOME PYTHONUSERBASE \
    HF_HOME HF_HUB_CACHE HF_HUB_OFFLINE HF_ENDPOINT HF_TOKEN_PATH HF_HUB_DISABLE_IMPLICIT_TOKEN";
/// A unit also takes all of NCCL's settings, without which several GPUs may not work together.
const NCCL_PREFIX: &str = "NCCL_";

#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Starts a peer now, whenever you log in, and after a failure. The peer must have joined its run already.
    #[command(after_help = "Example:\n  murmur service install --dir ~/murmur\n  loginctl enable-linger")]
    Install {
        #[command(flatten)]
        dir: DirArg,
        /// Print the systemd unit, and change nothing.
        #[arg(long)]
        print: bool,
    },
    /// Stops a peer, and starts it no more. Its files stay.
    #[command(after_help = "Example:\n  murmur service remove --dir ~/murmur")]
    Remove(DirArg),
    /// Shows whether a peer's service is running, and its last messages.
    #[command(after_help = "Example:\n  murmur service status --dir ~/murmur")]
    Status(DirArg),
}

pub fn run(command: &ServiceCommand) -> Result<()> {
    match command {
        ServiceCommand::Install { dir, print } => install(dir, *print),
        ServiceCommand::Remove(dir) => remove(dir),
        ServiceCommand::Status(dir) => status(dir),
    }
}

fn install(dir: &DirArg, print: bool) -> Result<()> {
    let dir = dir.find()?;
    dir.must_be_continued()?;
    let shown = quoted(dir.path());
    if dir.own_settings()?.alone {
        return Err(usage(format!(
            "the peer in {shown} trains alone, and a service would open its run to others; if you want that, start it once with: murmur join --dir {shown}"
        )));
    }
    let service = Service::of(dir.path())?;
    // This process may be `murmur-compute`, but the service starts `murmur`.
    let program = crate::program::beside("murmur").context("cannot find out where this program is")?;
    let text = unit(&program, &service.dir, &kept_variables())?;
    if std::env::var_os("WSL_DISTRO_NAME").is_some() {
        complain(
            "Windows stops WSL2 soon after its last terminal closes, and this service stops with it. Keep a terminal of WSL2 open while the peer is to run",
        );
    }
    if print {
        print!("{text}");
        return Ok(());
    }
    // Without systemd, this fails before anything is written.
    systemctl(&["daemon-reload"]).context(
        "a service needs systemd, and this user has none running; --print shows the unit, for use elsewhere",
    )?;
    let is_running = is_in_use(&service.dir);
    let folder = service.file.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    // The address of a proxy may have a password.
    write_with_mode(&service.file, &[text.as_bytes()], 0o600)?;
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--now", &service.name])?;

    let (name, shown) = (&service.name, quoted(&service.dir));
    println!("The service {name} continues the peer in {shown} now and whenever you log in.");
    if is_running {
        println!("If that peer still runs in a terminal, stop it there with Ctrl-C: the service then takes over.");
    }
    println!("To keep it running after you log out, and to start it with the machine: loginctl enable-linger");
    println!("To read its messages: journalctl --user --follow --unit {name}");
    println!("To stop it for good: murmur service remove --dir {shown}");
    Ok(())
}

/// Returns the names and values of this process's variables that a unit takes.
fn kept_variables() -> Vec<(String, String)> {
    let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let is_kept = |name: &str| name.starts_with(NCCL_PREFIX) || VARIABLES.split(' ').any(|kept| kept == name);
    let mut kept = Vec::from_iter(all.filter(|(name, _)| is_kept(name)));
    kept.sort();
    kept
}

fn remove(dir: &DirArg) -> Result<()> {
    let service = Service::installed(dir)?;
    systemctl(&["disable", "--now", &service.name])?;
    fs::remove_file(&service.file).with_context(|| format!("cannot remove {}", service.file.display()))?;
    systemctl(&["daemon-reload"])?;
    let shown = quoted(&service.dir);
    println!("The service is removed. The peer's files are still in {shown}.");
    println!("To continue: murmur join --dir {shown}");
    Ok(())
}

fn status(dir: &DirArg) -> Result<()> {
    let service = Service::installed(dir)?;
    systemctl(&["status", "--no-pager", &service.name]).with_context(|| {
        format!(
            "the service is not running; start it with systemctl --user start {}",
            service.name
        )
    })
}

/// The service of one peer.
struct Service {
    /// The peer's directory.
    dir: PathBuf,
    /// The name of the unit.
    name: String,
    /// The file of the unit.
    file: PathBuf,
}

impl Service {
    /// Returns the service of the peer in `dir`. The directory may have been deleted.
    fn of(dir: &Path) -> Result<Self> {
        let dir = std::path::absolute(dir).with_context(|| format!("--dir {}", dir.display()))?;
        // Removes a slash at the end, which would give another name.
        let dir: PathBuf = dir.components().collect();
        let name = format!(
            "murmur-{}.service",
            Hash::of(dir.as_os_str().as_encoded_bytes()).short()
        );
        let settings = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
        let settings = settings.filter(|folder| folder.is_absolute());
        let settings = settings
            .or_else(|| Some(std::env::home_dir()?.join(".config")))
            .ok_or_else(|| usage("a service belongs to a user with a home folder, but HOME is not set"))?;
        let file = settings.join("systemd/user").join(&name);
        Ok(Self { dir, name, file })
    }

    /// # Errors
    /// The peer has no service (exit code 2).
    fn installed(dir: &DirArg) -> Result<Self> {
        let service = match &dir.dir {
            Some(dir) => Self::of(dir)?,
            None => Self::of(dir.find()?.path())?,
        };
        if !service.file.exists() {
            let shown = quoted(&service.dir);
            return Err(usage(format!(
                "the peer in {shown} has no service; create one with: murmur service install --dir {shown}"
            )));
        }
        Ok(service)
    }
}

/// Runs `systemctl --user`, which prints its own messages.
fn systemctl(args: &[&str]) -> Result<()> {
    let command = format!("systemctl --user {}", args.join(" "));
    let status = Command::new("systemctl").arg("--user").args(args).status();
    let status = status.with_context(|| format!("cannot run {command}"))?;
    if !status.success() {
        bail!("{command} failed");
    }
    Ok(())
}

/// Returns the text of the unit that runs the peer in `dir`.
///
/// The colon before the program's path turns off variables, so a dollar sign stands for itself. `TimeoutStopSec` gives
/// a peer time to say goodbye to the others and to finish what it is writing. `KillMode` leaves its sandbox running meanwhile.
fn unit(program: &Path, dir: &Path, variables: &[(String, String)]) -> Result<String> {
    let (program, dir) = (word(program)?, word(dir)?);
    let mut environment = String::new();
    for (name, value) in variables {
        environment += &format!("Environment={}\n", word(Path::new(&format!("{name}={value}")))?);
    }
    Ok(format!(
        "[Unit]
Description=Murmur peer

[Service]
ExecStart=:{program} join --dir {dir}
{environment}Restart=on-failure
RestartSec=30
RestartPreventExitStatus={BANNED} {RUINED}
KillMode=mixed
TimeoutStopSec=90

[Install]
WantedBy=default.target
"
    ))
}

/// Returns a path as one word of a command in a unit. Doubles percent signs, since a single one would begin a
/// placeholder.
///
/// # Errors
/// The path is not valid UTF-8, or has a line break (exit code 2).
fn word(path: &Path) -> Result<String> {
    let text = path.to_str().filter(|text| !text.contains('\n'));
    let text = text.ok_or_else(|| usage(format!("systemd cannot use the path {}", path.display())))?;
    let text = text.replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%");
    Ok(format!("\"{text}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_starts_programs_and_peers_in_unusual_folders() {
        let (program, dir) = (Path::new("/opt/my apps/100%/murmur"), Path::new(r#"/srv/"$1" \ 5%"#));
        let text = unit(program, dir, &[("TZ".to_owned(), "Asia/Tokyo".to_owned())]).unwrap();
        assert!(text.contains("\nEnvironment=\"TZ=Asia/Tokyo\"\nRestart="), "{text}");
        let line = r#"ExecStart=:"/opt/my apps/100%%/murmur" join --dir "/srv/\"$1\" \\ 5%%""#;
        assert!(text.lines().any(|found| found == line), "{text}");
        assert!(unit(Path::new("/a\nb"), Path::new("/"), &[]).is_err());
    }

    #[test]
    fn a_peer_keeps_its_service_however_its_folder_is_written() {
        let name = |dir: &str| Service::of(Path::new(dir)).unwrap().name;
        assert_eq!(name("/srv/peer/"), name("/srv/./peer"));
        assert_ne!(name("/srv/peer"), name("/srv/peer-2"));
    }
}

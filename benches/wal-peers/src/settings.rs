//! The command line.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use crate::Result;
use crate::logs::Library;

pub const USAGE: &str = "\
Usage: wal-peers DIRECTORY [LOAD...] [OPTION...]

Measures on the disk of DIRECTORY. All loads together need 8 GB there, and as much free memory.

Loads, by default all:
  threads   threads that each append 256 bytes and wait for the sync
  tasks     the same with 1,024 async tasks; only the journal
  bulk      32 MB in batches of 4,000 items of 256 bytes
  size      bytes on disk for an item of 32 bytes
  open      reopening a log of 500 MB
  scan      reopening that log and reading it in order
  random    reading single items of that log
  growth    memory and time to open, of a small (0.5 GB) and a large (5 GB) journal

Options:
  --rounds N       samples of each figure [5]
  --logs A,B       libraries [journal,okaywal,raft-engine,raft-log]
  --threads A,B    numbers of threads [1,16,64]
  --millis N       length of a sample of threads, tasks and random [300]
  --tiny           small logs and one short round, as a test; later options override it
  --samples        prints figure, library and value of each sample, separated by tabs";

pub struct Settings {
    pub dir: PathBuf,
    pub loads: Vec<Load>,
    pub libraries: Vec<Library>,
    pub rounds: usize,
    pub threads: Vec<usize>,
    pub duration: Duration,
    pub bulk_batches: usize,
    /// Size of the logs that are read, in batches of 4 MB.
    pub stored_batches: usize,
    pub prints_samples: bool,
}

impl Settings {
    pub fn parse(arguments: &[String]) -> Result<Settings> {
        let mut arguments = arguments.iter().map(String::as_str);
        let dir = arguments.next().map(PathBuf::from).filter(|dir| dir.is_dir());
        let mut settings = Settings {
            dir: dir.ok_or("the first argument must be an existing directory; see --help")?,
            loads: Vec::new(),
            libraries: Library::ALL.to_vec(),
            rounds: 5,
            threads: vec![1, 16, 64],
            duration: Duration::from_millis(300),
            bulk_batches: 31,
            stored_batches: 125,
            prints_samples: false,
        };

        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().ok_or_else(|| format!("{argument} needs a value"));
            match argument {
                "--rounds" => settings.rounds = positive(value()?)?,
                "--logs" => settings.libraries = value()?.split(',').map(Library::parse).collect::<Result<_>>()?,
                "--threads" => settings.threads = value()?.split(',').map(positive).collect::<Result<_>>()?,
                "--millis" => settings.duration = Duration::from_millis(positive(value()?)? as u64),
                "--samples" => settings.prints_samples = true,
                "--tiny" => {
                    settings.rounds = 1;
                    settings.duration = Duration::from_millis(100);
                    settings.bulk_batches = 4;
                    settings.stored_batches = 2;
                }
                name => settings.loads.push(Load::parse(name)?),
            }
        }

        if settings.loads.is_empty() {
            settings.loads = Load::ALL.to_vec();
        }
        Ok(settings)
    }
}

fn positive(text: &str) -> Result<usize> {
    let number: NonZeroUsize = text.parse().map_err(|_| format!("{text:?} is not a positive integer"))?;
    Ok(number.get())
}

#[derive(Clone, Copy)]
pub enum Load {
    Threads,
    Tasks,
    Bulk,
    Size,
    Open,
    Scan,
    Random,
    Growth,
}

impl Load {
    const ALL: [Load; 8] =
        [Load::Threads, Load::Tasks, Load::Bulk, Load::Size, Load::Open, Load::Scan, Load::Random, Load::Growth];

    fn parse(name: &str) -> Result<Load> {
        let load = Load::ALL.into_iter().find(|load| load.name() == name);
        load.ok_or_else(|| format!("{name:?} is no load or option; see --help").into())
    }

    pub fn name(self) -> &'static str {
        match self {
            Load::Threads => "threads",
            Load::Tasks => "tasks",
            Load::Bulk => "bulk",
            Load::Size => "size",
            Load::Open => "open",
            Load::Scan => "scan",
            Load::Random => "random",
            Load::Growth => "growth",
        }
    }
}

//! The samples of a run, and their table.

use crate::logs::Library;

#[derive(Default)]
pub struct Report {
    rows: Vec<Row>,
}

impl Report {
    pub fn add(&mut self, library: Library, samples: Vec<Sample>) {
        for sample in samples {
            match self.rows.iter_mut().find(|row| row.name == sample.name) {
                Some(row) => row.samples.push((library, sample)),
                None => self.rows.push(Row { name: sample.name.clone(), samples: vec![(library, sample)] }),
            }
        }
    }

    /// Prints the input of `benches/measure/wal.py`.
    pub fn print_samples(&self) {
        for (library, sample) in self.rows.iter().flat_map(|row| &row.samples) {
            println!("{}\t{}\t{}", sample.name, library.name(), sample.value);
        }
    }

    pub fn print_table(&self, libraries: &[Library]) {
        print!("{:36}", "");
        for library in libraries {
            print!("{:>11}{:7}", library.name(), "");
        }
        println!(" ratio");

        for row in &self.rows {
            print!("{:36}", row.name);
            for &library in libraries {
                print!("{:18}", row.summary(library).map(Summary::cell).unwrap_or_default());
            }
            match row.ratio() {
                Some(ratio) => println!("{ratio:6.2}"),
                None => println!(),
            }
        }

        println!("\nMedians ± half their range. The ratio is to the best peer; above 1 the journal is better.");
        println!("The ratio of random reads leaves out raft-log, which does not verify cached items.");
    }
}

pub struct Sample {
    name: String,
    value: f64,
    is_rate: bool,
    /// Whether the library has done the same work as the journal, and so counts for the ratio.
    pub is_comparable: bool,
}

impl Sample {
    /// A figure for which higher is better.
    pub fn rate(name: impl Into<String>, value: f64) -> Sample {
        Sample { name: name.into(), value, is_rate: true, is_comparable: true }
    }

    /// A figure for which lower is better.
    pub fn cost(name: impl Into<String>, value: f64) -> Sample {
        Sample { is_rate: false, ..Sample::rate(name, value) }
    }
}

struct Row {
    name: String,
    samples: Vec<(Library, Sample)>,
}

impl Row {
    fn summary(&self, library: Library) -> Option<Summary> {
        let own = self.samples.iter().filter(|(source, _)| *source == library);
        let mut values: Vec<f64> = own.map(|(_, sample)| sample.value).collect();
        values.sort_by(f64::total_cmp);

        let range = values.last()? - values.first()?;
        let median = values[(values.len() - 1) / 2].midpoint(values[values.len() / 2]);
        Some(Summary { median, range })
    }

    /// The journal's lowest ratio to a peer.
    fn ratio(&self) -> Option<f64> {
        let journal = self.summary(Library::Journal)?.median;
        let peers =
            self.samples.iter().filter(|(library, sample)| *library != Library::Journal && sample.is_comparable);

        let ratios = peers.filter_map(|(library, sample)| {
            let peer = self.summary(*library)?.median;
            Some(if sample.is_rate { journal / peer } else { peer / journal })
        });
        ratios.min_by(f64::total_cmp)
    }
}

struct Summary {
    median: f64,
    range: f64,
}

impl Summary {
    fn cell(self) -> String {
        let decimals = if self.median < 100.0 { 1 } else { 0 };
        format!("{:11.decimals$} ±{:.0}%", self.median, 50.0 * self.range / self.median)
    }
}

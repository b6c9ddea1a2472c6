//! Interleaves the measurements of several files and logs, so that variations in the disk's speed
//! affect all of them alike.

use std::time::Duration;

use rand::Rng;
use rand::seq::SliceRandom;

use super::measure::{Figures, Stop, Target};
use crate::error::CliResult;

/// Maximum time for which one file or log is written before the next gets its turn. Short turns
/// give many rounds, and the disk's speed changes little within a round.
const TURN: Duration = Duration::from_millis(10);
/// Minimum number of rounds. Fewer would give an unreliable median and understate the spread.
const MIN_ROUNDS: u32 = 3;

/// A file or log that is measured in turns with others, and its accumulated results.
pub(super) struct Player<'a> {
    pub(super) target: &'a mut dyn Target,
    pub(super) figures: &'a mut Figures,
}

/// Measures the files and logs in `players` in rounds, for about `time`. In each round, every
/// player gets one turn and writes at most `max_batches` batches. So the n-th sync rate of every
/// player comes from the same round.
pub(super) fn take_turns(
    mut players: Vec<Player<'_>>,
    time: Duration,
    max_batches: u64,
    stop: &Stop,
    rng: &mut impl Rng,
) -> CliResult {
    let Some(turn) = time.checked_div(MIN_ROUNDS * players.len() as u32) else { return Ok(()) };

    let begin = players[0].target.now();
    let mut rounds = 0;
    while rounds < MIN_ROUNDS || players[0].target.now() - begin < time {
        // Shuffle each round. In a fixed order, the disk's leftover work from one file would always
        // slow down the same next file.
        players.shuffle(rng);
        for player in &mut players {
            // Once the time is over, the remaining turns have one batch each.
            let is_over = player.target.now() - begin >= time;
            let turn = if is_over { Duration::ZERO } else { turn.min(TURN) };
            player.figures.slice(player.target, turn, max_batches, stop)?;
            player.target.rest()?;
        }
        rounds += 1;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    struct Named<'a> {
        name: char,
        writes: &'a RefCell<Vec<char>>,
    }

    impl Target for Named<'_> {
        fn begin(&mut self, _batch_bytes: usize) -> CliResult {
            Ok(())
        }

        fn ready(&mut self) -> CliResult<bool> {
            Ok(true)
        }

        fn write_synced(&mut self) -> CliResult {
            self.writes.borrow_mut().push(self.name);
            Ok(())
        }

        fn rest(&mut self) -> CliResult {
            Ok(())
        }
    }

    #[test]
    fn each_round_measures_every_player_even_when_no_time_is_left() {
        let writes = RefCell::default();
        let mut all = ['a', 'b', 'c'].map(|name| (Named { name, writes: &writes }, Figures::new().expect("bounds")));
        let players = all.iter_mut().map(|(target, figures)| Player { target, figures }).collect();

        take_turns(players, Duration::ZERO, 9, &Stop::default(), &mut rand::rng()).expect("measured");

        let mut writes = writes.take();
        writes.chunks_mut(3).for_each(<[char]>::sort_unstable);
        assert_eq!(String::from_iter(writes), "abc".repeat(MIN_ROUNDS as usize));
    }
}

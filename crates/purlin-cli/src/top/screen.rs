//! The terminal in full-screen mode: its size, its keys, and its restoration.

use std::io::{self, Read as _, Write as _};

use nix::sys::termios::{self, LocalFlags, SetArg, SpecialCharacterIndices, Termios};
use purlin_command::{CommandResult, Failure};
use terminal_size::{Height, Width};
use tokio::sync::mpsc;

/// Switches to the alternate screen, hides the cursor and turns line wrapping off.
const ENTER: &[u8] = b"\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &[u8] = b"\x1b[?7h\x1b[?25h\x1b[?1049l";
const ESCAPE: u8 = 0x1b;

/// A key that the user pressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Key {
    /// A character in lower case.
    Char(char),
    Up,
    Down,
    Left,
    Right,
    PageUp,
    PageDown,
    Quit,
}

/// The terminal, while `top` uses all of it. Dropping it restores the terminal, also after a panic.
pub(super) struct Screen {
    settings: Termios,
    keys: mpsc::Receiver<Key>,
}

impl Screen {
    pub(super) fn enter() -> Result<Self, Failure> {
        let unusable = |error| Failure::NotDone(format!("cannot use the terminal: {error}"));
        let settings = termios::tcgetattr(io::stdin()).map_err(unusable)?;
        let mut raw = settings.clone();
        // Without `ISIG`, Ctrl-Z and Ctrl-\ cannot leave the shell with these settings.
        raw.local_flags.remove(LocalFlags::ICANON | LocalFlags::ECHO | LocalFlags::ISIG);
        raw.control_chars[SpecialCharacterIndices::VMIN as usize] = 1;
        raw.control_chars[SpecialCharacterIndices::VTIME as usize] = 0;
        termios::tcsetattr(io::stdin(), SetArg::TCSANOW, &raw).map_err(unusable)?;
        let (pressed, keys) = mpsc::channel(64);
        let screen = Self { settings, keys };
        std::thread::spawn(move || read_keys(&pressed));
        write(ENTER)?;
        Ok(screen)
    }

    /// Replaces the screen's content with one write, so that it does not flicker.
    pub(super) fn draw(&self, lines: impl Iterator<Item = String>) -> CommandResult {
        let lines = (1..).zip(lines).map(|(row, line)| format!("\x1b[{row};1H\x1b[K{line}"));
        Ok(write(lines.collect::<String>().as_bytes())?)
    }

    /// Waits for the next key. The end of the input counts as [`Key::Quit`].
    pub(super) async fn key(&mut self) -> Key {
        self.keys.recv().await.unwrap_or(Key::Quit)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // These fail only if the terminal has been closed.
        write(LEAVE).ok();
        termios::tcsetattr(io::stdin(), SetArg::TCSANOW, &self.settings).ok();
    }
}

/// Returns the columns and rows of the terminal.
pub(super) fn size() -> (usize, usize) {
    terminal_size::terminal_size()
        .map_or((80, 24), |(Width(columns), Height(rows))| (columns.into(), rows.into()))
}

fn write(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush())
}

/// Reads keys until the input ends or the user quits. What the user types after that is for the shell.
fn read_keys(pressed: &mpsc::Sender<Key>) {
    let mut buffer = [0; 256];
    while let Ok(count @ 1..) = io::stdin().read(&mut buffer) {
        for key in parse(&buffer[..count]) {
            if pressed.blocking_send(key).is_err() || key == Key::Quit {
                return;
            }
        }
    }
}

/// Splits input into keys, and skips unknown escape sequences. A terminal writes each sequence at once.
fn parse(mut input: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    while let [first, rest @ ..] = input {
        input = rest;
        keys.extend(match (*first, rest) {
            (ESCAPE, [b'[' | b'O', sequence @ ..]) => {
                let last = sequence.iter().position(|byte| *byte >= b'@');
                let (sequence, after) = sequence.split_at(last.map_or(sequence.len(), |at| at + 1));
                input = after;
                of_sequence(sequence)
            }
            // Ctrl-C, Ctrl-D and Ctrl-\.
            (b'q' | b'Q' | 0x03 | 0x04 | 0x1c, _) => Some(Key::Quit),
            (byte, _) => Some(Key::Char(char::from(byte.to_ascii_lowercase()))),
        });
    }
    keys
}

fn of_sequence(sequence: &[u8]) -> Option<Key> {
    match sequence {
        b"A" => Some(Key::Up),
        b"B" => Some(Key::Down),
        b"C" => Some(Key::Right),
        b"D" => Some(Key::Left),
        b"5~" => Some(Key::PageUp),
        b"6~" => Some(Key::PageDown),
        // F10, as in htop.
        b"21~" => Some(Key::Quit),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_letters_of_an_escape_sequence_are_not_keys() {
        // F2 is `ESC O Q`, and Ctrl-Right is `ESC [ 1 ; 5 C`.
        let keys = parse(b"\x1bOQ\x1b[1;5CM\x1b[A\x1bOD\x1b[6~\x03\x1b[");
        assert_eq!(keys, [Key::Char('m'), Key::Up, Key::Left, Key::PageDown, Key::Quit]);
    }
}

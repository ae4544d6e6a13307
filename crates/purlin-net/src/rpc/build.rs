//! Identifies the executable of this process. Two nodes with equal executables have equal types.

use std::{
    io::{self, Read as _},
    path::Path,
    sync::LazyLock,
};

use ring::digest::{Context, SHA256};

const EXECUTABLE: &str = "/proc/self/exe";

/// Returns the hash of the executable's code and data. The first call reads them.
///
/// There is none outside Linux, or if Purlin is in a shared library, which can change without the executable.
pub(super) fn hash() -> Option<u64> {
    static HASH: LazyLock<Option<u64>> = LazyLock::new(|| {
        let maps = std::fs::read_to_string("/proc/self/maps").ok()?;
        let (path, own) = (std::fs::read_link(EXECUTABLE).ok()?, hash as fn() -> _ as usize);
        hash_start(loaded_bytes(&maps, &path, own as u64)?).ok()
    });
    *HASH
}

/// Returns where the loaded parts of the file `path` end, if one of them has `address`. Debug information follows them.
fn loaded_bytes(maps: &str, path: &Path, address: u64) -> Option<u64> {
    let (suffix, mut end, mut has_address) = (format!(" {}", path.to_str()?), 0, false);
    for line in maps.lines().filter(|it| it.ends_with(&suffix)) {
        let (range, rest) = line.split_once(' ')?;
        let ((from, to), offset) = (range.split_once('-')?, rest.split(' ').nth(1)?);
        let [from, to, offset] = [from, to, offset].map(|it| u64::from_str_radix(it, 16).ok());
        has_address |= (from?..to?).contains(&address);
        end = end.max(offset? + to? - from?);
    }
    has_address.then_some(end)
}

fn hash_start(bytes: u64) -> io::Result<u64> {
    let mut file = std::fs::File::open(EXECUTABLE)?.take(bytes);
    let (mut digest, mut buffer) = (Context::new(&SHA256), vec![0; 64 << 10]);
    while let read @ 1.. = file.read(&mut buffer)? {
        digest.update(&buffer[..read]);
    }
    let first = digest.finish().as_ref().first_chunk().copied();
    Ok(u64::from_le_bytes(first.expect("SHA-256 has 32 bytes")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_code_in_the_executable_has_a_hash() {
        let maps = "1000-3000 r-xp 00000000 08:01 7    /srv/my app\n3000-4000 rw-p 00005000 08:01 7    /srv/my app\n\
                    8000-9000 r-xp 00000000 08:01 9    /lib/plugin.so\n";
        let loaded = |address| loaded_bytes(maps, Path::new("/srv/my app"), address);
        assert_eq!([loaded(0x2000), loaded(0x8000)], [Some(0x6000), None]);
    }
}

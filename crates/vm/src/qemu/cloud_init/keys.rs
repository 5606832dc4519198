//! Public SSH keys, in the format of `authorized_keys`.

use super::Fault;
use base64::prelude::{BASE64_STANDARD, Engine};

/// The types that cloud-init installs, each also as a certificate.
const TYPES: [&str; 8] = [
    "ssh-ed25519",
    "ssh-rsa",
    "ssh-dss",
    "ecdsa-sha2-nistp256",
    "ecdsa-sha2-nistp384",
    "ecdsa-sha2-nistp521",
    "sk-ssh-ed25519",
    "sk-ecdsa-sha2-nistp256",
];
/// sshd ignores a key with any other option. Those without a value may start with `no-`.
const OPTIONS: [&str; 17] = [
    "agent-forwarding",
    "cert-authority",
    "command=",
    "environment=",
    "expiry-time=",
    "from=",
    "permitlisten=",
    "permitopen=",
    "port-forwarding",
    "principals=",
    "pty",
    "restrict",
    "touch-required",
    "tunnel=",
    "user-rc",
    "verify-required",
    "x11-forwarding",
];
/// How files of other formats start, and what to do with them.
const OTHER_FORMATS: [(&str, &str); 5] = [
    ("---- BEGIN SSH2 PUBLIC", "is in the format that PuTTY saves; convert it with `ssh-keygen -i -f FILE`"),
    ("PuTTY-User-Key-File", "is a private key of PuTTY; get its public key with `puttygen -L FILE`"),
    ("-----BEGIN PUBLIC", "is in PEM format; convert it with `ssh-keygen -i -m PKCS8 -f FILE`"),
    ("-----BEGIN RSA PUBLIC", "is in PEM format; convert it with `ssh-keygen -i -m PEM -f FILE`"),
    ("-----BEGIN", "is a private key or a certificate; use a public key, such as id_ed25519.pub"),
];

/// The lines that should hold a key.
pub(super) fn lines(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.split(['\n', '\r']).map(csv_types::input::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// The type of a complete key, which consists of that and at least one more string, each after its length (RFC 4253, section 6.6).
fn type_of(base64: &str) -> Option<String> {
    let bytes = BASE64_STANDARD.decode(base64).ok()?;
    let (mut rest, mut strings) = (&bytes[..], Vec::new());
    while let Some((string, tail)) = rest
        .split_first_chunk()
        .and_then(|(length, tail)| tail.split_at_checked(u32::from_be_bytes(*length) as usize))
    {
        strings.push(string);
        rest = tail;
    }
    let kind = std::str::from_utf8(strings.first()?).ok()?;
    let is_known = TYPES.contains(&kind.trim_end_matches("@openssh.com").trim_end_matches("-cert-v01"));
    (is_known && rest.is_empty() && strings.len() > 1).then(|| kind.to_owned())
}

/// What follows the options at the start of a line. `None` if sshd does not know them.
fn after_options(mut line: &str) -> Option<&str> {
    loop {
        let end = line.find([',', ' ', '\t', '"'])?;
        let name = line[..end].to_ascii_lowercase();
        OPTIONS.contains(&name.strip_prefix("no-").unwrap_or(&name)).then_some(())?;
        line = &line[end..];
        if name.ends_with('=') {
            let value = line.strip_prefix('"')?;
            let (end, _) = value.match_indices('"').find(|(at, _)| !value[..*at].ends_with('\\'))?;
            line = &value[end + 1..];
        }
        match line.strip_prefix(',') {
            Some(more) => line = more,
            None => return line.strip_prefix([' ', '\t']),
        }
    }
}

fn check_line(line: &str) -> Result<(), &'static str> {
    if let Some((_, advice)) = OTHER_FORMATS.iter().find(|(start, _)| line.starts_with(start)) {
        return Err(advice);
    }
    let words = Vec::from_iter(after_options(line).unwrap_or(line).split_whitespace());
    let is_key = |pair: &[&str]| type_of(pair[1]).is_some_and(|kind| kind == pair[0]);
    match words.windows(2).position(is_key) {
        None => Err("is not a complete public key in OpenSSH's format; use a file such as id_ed25519.pub"),
        Some(1..) => Err(
            "has text before its type, such as a host name or a dash, that is no option of sshd; remove that text",
        ),
        Some(0) if words[2..].iter().any(|word| type_of(word).is_some()) => {
            Err("is followed by another on the same line; put each key on its own line")
        }
        Some(0) if line.contains(|c: char| c.is_control() && c != '\t') => {
            Err("has a control character; remove it")
        }
        Some(0) => Ok(()),
    }
}

pub(super) fn check(text: &str) -> Result<(), Fault> {
    lines(text).next().ok_or_else(|| Fault::new("it has only comments, and no key"))?;
    lines(text).zip(1..).try_for_each(|(line, number): (_, usize)| {
        check_line(line).map_err(|what| Fault::new(format!("key {number} {what}")))
    })
}

//! Parses the JAAS file (Java's login configuration) that lists a ZooKeeper server's users.
//!
//! ```text
//! Server {
//!     org.apache.zookeeper.server.auth.DigestLoginModule required
//!     user_super="password"
//!     user_bob="other password";
//! };
//! ```

use std::collections::BTreeMap;

const SECTION: &str = "Server";
const USER_PREFIX: &str = "user_";

#[derive(Debug, PartialEq, Eq)]
enum Token {
    Word(String),
    Quoted(String),
    Punct(char),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JaasError {
    #[error("the file has no section {SECTION} {{ ... }};")]
    NoSection,
    #[error("section {SECTION} has no {USER_PREFIX}NAME=\"PASSWORD\"")]
    NoUsers,
    #[error("a comment has no end")]
    UnterminatedComment,
    #[error("a quoted string has no end")]
    UnterminatedString,
}

/// Returns the user names and passwords in the `Server` section.
pub fn parse_users(text: &str) -> Result<BTreeMap<String, String>, JaasError> {
    let tokens = tokenize(text)?;
    let is_section_start =
        |pair: &[Token]| pair == [Token::Word(SECTION.into()), Token::Punct('{')];
    let start = tokens.windows(2).position(is_section_start).ok_or(JaasError::NoSection)?;
    let section =
        tokens[start + 2..].split(|token| *token == Token::Punct('}')).next().unwrap_or_default();
    let mut passwords = BTreeMap::new();
    for option in section.windows(3) {
        if let [Token::Word(key), Token::Punct('='), Token::Word(value) | Token::Quoted(value)] =
            option
            && let Some(user) = key.strip_prefix(USER_PREFIX)
        {
            passwords.insert(user.to_owned(), value.clone());
        }
    }
    if passwords.is_empty() { Err(JaasError::NoUsers) } else { Ok(passwords) }
}

fn tokenize(text: &str) -> Result<Vec<Token>, JaasError> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first_char) = rest.chars().next() {
        let tail = &rest[first_char.len_utf8()..];
        rest = if rest.starts_with("//") {
            rest.split_once('\n').map_or("", |(_, rest)| rest)
        } else if let Some(comment) = rest.strip_prefix("/*") {
            comment.split_once("*/").ok_or(JaasError::UnterminatedComment)?.1
        } else if first_char == '"' {
            let mut value = String::new();
            let mut chars = tail.char_indices();
            let end = loop {
                match chars.next().ok_or(JaasError::UnterminatedString)? {
                    (index, '"') => break index,
                    (_, '\\') => value.extend(chars.next().map(|(_, escaped)| escaped)),
                    (_, ch) => value.push(ch),
                }
            };
            tokens.push(Token::Quoted(value));
            &tail[end + 1..]
        } else if "{}=;".contains(first_char) {
            tokens.push(Token::Punct(first_char));
            tail
        } else {
            let end = rest
                .find(|c: char| c.is_whitespace() || "{}=;\"".contains(c))
                .unwrap_or(rest.len());
            tokens.push(Token::Word(rest[..end].to_owned()));
            &rest[end..]
        }
        .trim_start();
    }
    Ok(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_section_defines_the_users() {
        let text = "// For the quorum.\nQuorumServer { x.Digest required user_q=\"no\"; };\n/* \
            Clients\n */ Server {\n\
            org.apache.zookeeper.server.auth.DigestLoginModule required\n  \
            user_super=\"a\\\"b;}\"\n user_bob=plain debug=true;\n};\n\
            Client { x.Digest required username=\"eve\"; };";
        let expected =
            [("bob".to_owned(), "plain".to_owned()), ("super".to_owned(), "a\"b;}".to_owned())];
        assert_eq!(parse_users(text), Ok(expected.into()));
        for (text, error) in [
            ("", JaasError::NoSection),
            ("Server { x required; };", JaasError::NoUsers),
            ("Server { user_a=\"", JaasError::UnterminatedString),
            ("/* Server {", JaasError::UnterminatedComment),
        ] {
            assert_eq!(parse_users(text), Err(error), "{text}");
        }
    }
}

//! Reads the syntax of nginx.conf.
#![doc = include_str!("README.md")]

mod lexer;
pub mod pcre;
mod units;
mod variables;

pub use lexer::{NginxLexer, NginxStatement, NginxSyntaxError, condition_words, reject_template};
pub use units::{bytes, cache_control, milliseconds};
pub use variables::{RequestVariable, WordPiece, pieces};

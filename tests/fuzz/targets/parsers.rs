#![no_main]

quorate_fuzz::target!(Parsers);

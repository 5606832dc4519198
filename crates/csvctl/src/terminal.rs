//! Replaces the standard printing macros for all of csvctl, so that no command sends users' control characters to a terminal.

macro_rules! print {
    ($($format:tt)*) => { std::print!("{}", csv_types::input::printable(&format!($($format)*))) };
}

macro_rules! println {
    () => { std::println!() };
    ($($format:tt)*) => { std::println!("{}", csv_types::input::printable(&format!($($format)*))) };
}

macro_rules! eprintln {
    ($($format:tt)*) => { std::eprintln!("{}", csv_types::input::printable(&format!($($format)*))) };
}

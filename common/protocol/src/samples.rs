//! The stocks that experiments may trade without the user's consent.

/// The sample stocks that we ship. The names are not read from `config/stocks.toml`, because users put their own goods
/// into that file.
pub const SAMPLE_STOCKS: [&str; 10] = [
    "GameStart",
    "RottenFishCo",
    "BoarCo",
    "MenhirCo",
    "AcornWorks",
    "HarborLight",
    "QuillAndInk",
    "NorthMill",
    "CopperKettle",
    "TinWhistle",
];

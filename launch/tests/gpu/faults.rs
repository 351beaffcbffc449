//! A peer whose GPU is full, small or unusual.

"""What tells tokenizers apart, as pure functions of counts. Diagnostics: none predicts a score."""

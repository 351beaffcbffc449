# Read by .ci/lint.
Checks:
  - -*
  - clang-diagnostic-*
  - bugprone-*
  # libtorch dictates signatures, and numbers devices with a `signed char`.
  - -bugprone-easily-swappable-parameters
  - -bugprone-narrowing-conversions
  - -bugprone-return-const-ref-from-parameter
  # No exception may reach Rust: a function ignores it, or ends the process as Rust does without memory.
  - -bugprone-empty-catch
  - -bugprone-unhandled-exception-at-new
  # A wrong setting of the simulated GPU should end the process.
  - -bugprone-throwing-static-initialization
WarningsAsErrors: "*"
HeaderFilterRegex: ".*"

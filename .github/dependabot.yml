# The cooldown leaves time for a compromised release to be withdrawn. It does not delay security updates.
version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: weekly
    cooldown:
      default-days: 7
    groups:
      # These crates share types, so they must be updated together.
      grpc-and-telemetry:
        patterns: ["*opentelemetry*", "prost*", "protox", "tonic*"]
      other-crates:
        update-types: [minor, patch]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    cooldown:
      default-days: 7
    groups:
      actions:
        patterns: ["*"]

version: 2

updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: weekly
    groups:
      compatible:
        update-types: [minor, patch]
    ignore:
      # Later versions select the ICU backend. See Cargo.toml.
      - dependency-name: idna_adapter

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]

  # The SDKs of the compatibility tier.
  - package-ecosystem: pip
    directory: /tests/tiers/compat
    schedule:
      interval: monthly
    groups:
      python-clients:
        patterns: ["*"]

  - package-ecosystem: npm
    directory: /tests/tiers/compat
    schedule:
      interval: monthly
    groups:
      node-clients:
        patterns: ["*"]

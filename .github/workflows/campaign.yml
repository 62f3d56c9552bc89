name: Campaign

# New seeds every night. They decide no landing, because a failure may be older than any change.
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  campaign:
    uses: ./.github/workflows/ci.yml
    with:
      target: campaign

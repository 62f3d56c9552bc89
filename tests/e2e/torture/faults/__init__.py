"""The kinds of fault, by what fails: `processes`, `network`, `disks`, `clocks`, `names`, `members`."""

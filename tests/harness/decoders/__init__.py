"""Damaged inputs for everything that reads bytes from outside or from a disk, under a cap on memory and time.

`python -m tests.harness.decoders --inputs N --seed S` gives each decoder N inputs;
`tests/harness/decoders/test_decoders.py` runs it.

    damage.py     changes valid bytes at random
    messages.py   what comes over the network
    disks.py      what comes from disks and files
    trial.py      gives damaged inputs to one decoder, and judges what it makes of them

A decoder must refuse an input with one of the errors that it names, or take it for another valid one. Where a
checksum protects the bytes, it must refuse every changed input.
"""

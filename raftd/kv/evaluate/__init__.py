"""Evaluating writes into write sets."""

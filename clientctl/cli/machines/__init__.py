"""The commands that set machines up, deliver to them, restore them and take them down."""

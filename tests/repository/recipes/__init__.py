"""Recipes are scripts that import their neighbours by name, so their folders go on the path."""

import sys
from pathlib import Path

RECIPES = Path(__file__).parents[3] / "recipes"
sys.path += [str(RECIPES / recipe) for recipe in ("cifar10", "gpt", "imagenet", "mnist")]

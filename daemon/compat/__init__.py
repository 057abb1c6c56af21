"""Keep the names of earlier releases working. Only the package root imports this package."""
